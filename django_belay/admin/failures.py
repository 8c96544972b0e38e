"""The failures page."""

from __future__ import annotations

from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _

from django_belay.admin.base import PageAdmin


class FailureAdmin(PageAdmin):
    def page_view(self, request: HttpRequest) -> HttpResponse:
        self.require_view_permission(request)
        return TemplateResponse(
            request, "django_belay/admin/page.html", self.get_page_context(request, _("Failures"))
        )
