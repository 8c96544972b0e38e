"""The base class and permission checks shared by all admin pages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from django import forms
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path

from django_belay.models import ReadOnlyModel


def has_perm(request: HttpRequest, codename: str) -> bool:
    """Return whether the user has a permission of the ``belay`` app, such as ``retry_job``."""
    return request.user.has_perm(f"belay.{codename}")


class BelayModelAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """A ``ModelAdmin`` that never writes through the ORM and never counts a whole table."""

    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    list_per_page = 50

    class Media:
        css: ClassVar[dict[str, Sequence[str]]] = {"all": ("django_belay/admin.css",)}

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return False

    def require_view_permission(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    def get_actions(self, request: HttpRequest, action_location: Any = None) -> dict[str, Any]:
        """Return the available actions, excluding Django's ``delete_selected``."""
        kwargs = {} if action_location is None else {"action_location": action_location}  # Django 6.1+
        actions: dict[str, Any] = super().get_actions(request, **kwargs)
        return {name: action for name, action in actions.items() if name != "delete_selected"}

    def get_page_context(self, request: HttpRequest, title: str, **context: Any) -> dict[str, Any]:
        """Return ``context`` plus the variables that the admin's base templates need, without any scripts."""
        request.current_app = self.admin_site.name
        return {
            **self.admin_site.each_context(request),
            "title": title,
            "original": title,
            "opts": self.opts,
            "has_view_permission": True,
            "media": forms.Media(css=self.Media.css),
            # Required by templates that extend admin/change_list.html.
            "cl": {"opts": self.opts},
            "actions_on_top": True,
            **context,
        }


class PageAdmin(BelayModelAdmin):
    """A single page, which a proxy of ``Job`` adds to the admin index. It requires ``belay.view_job``."""

    def has_view_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return has_perm(request, "view_job")

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.page_view)
        return [path("", view, name=f"belay_{self.opts.model_name}_changelist")]

    def page_view(self, request: HttpRequest) -> HttpResponse:
        raise NotImplementedError
