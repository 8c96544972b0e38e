"""The ``ModelAdmin`` classes that add one page each. Their methods call the modules that build the pages."""

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.functional import classproperty

from django_belay.admin.base import PageAdmin
from django_belay.admin.boundary import pages
from django_belay.admin.named_objects import ObjectActionAdmin
from django_belay.admin.urls import page_url
from django_belay.models import Job, Overview, ReadOnlyModel


class OverviewAdmin(PageAdmin, ObjectActionAdmin):
    """Admin for the overview page, which refreshes automatically if JavaScript is enabled."""

    object_actions = classproperty(lambda cls: pages.step_rates.RATE_ACTIONS)

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.overview_view)
        return [
            path("", view, name="belay_overview"),
            path("", view, name="belay_overview_changelist"),  # The admin index links to this name.
            path("part/", self.admin_site.admin_view(self.fragment_view), name="belay_overview_part"),
            path(
                "<path:object_id>/usage/",
                self.admin_site.admin_view(self.cap_view),
                name="belay_overview_cap",
            ),
            self.get_action_url(),
        ]

    def change_url(self, name: str) -> str:
        return page_url("overview")

    def get_logged_object(self, name: str) -> Overview:
        return Overview(pk=name, kind="Rate limit")

    @method_decorator(transaction.non_atomic_requests)  # The page must render even after a storage error.
    def overview_view(self, request: HttpRequest) -> HttpResponse:
        return pages.overview.overview_view(self, request)

    @method_decorator(transaction.non_atomic_requests)
    def fragment_view(self, request: HttpRequest) -> HttpResponse:
        return pages.overview.fragment_view(self, request)

    @method_decorator(transaction.non_atomic_requests)
    def cap_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        return pages.caps.page_view(self, request, object_id)


class FailureAdmin(PageAdmin):
    """Admin for the failures page. Without the payload permission, jobs are grouped only by kind."""

    def page_view(self, request: HttpRequest) -> HttpResponse:
        return pages.failures.page_view(self, request)


class ApprovalAdmin(PageAdmin):
    """Prompts require ``view_job_payload``. Answering also requires ``signal_job``."""

    @method_decorator(transaction.non_atomic_requests)
    def page_view(self, request: HttpRequest) -> HttpResponse:
        return pages.approvals.page_view(self, request)


class HistoryAdmin(PageAdmin):
    def page_view(self, request: HttpRequest) -> HttpResponse:
        return pages.charts.page_view(self, request)


class WorkflowListAdmin(PageAdmin):
    """A summary of the jobs that the site's job list shows to the user, by workflow."""

    list_per_page = 25

    def has_view_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        site = self.admin_site
        return site.is_registered(Job) and site.get_model_admin(Job).has_view_permission(request)

    def page_view(self, request: HttpRequest) -> HttpResponse:
        return pages.workflow_list.page_view(self, request)
