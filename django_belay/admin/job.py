"""The ``ModelAdmin`` for jobs. Its methods call the modules that build the pages."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.models import LogEntry
from django.contrib.admin.views.main import ERROR_FLAG
from django.db import transaction
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext, pgettext_lazy
from django.utils.translation import gettext_lazy as _
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from django_belay._api import privacy
from django_belay.admin.actions.menu import MENU
from django_belay.admin.base import BelayModelAdmin, has_perm
from django_belay.admin.boundary import pages
from django_belay.admin.changelist.filters import FILTERS
from django_belay.models import Job

#: Lookups that raise an error for invalid values instead of matching nothing.
_UNSAFE_LOOKUPS: Final = re.compile(
    r"^wf_(deps|ignore)|^result(?!__isnull$)|^parent__(?!exact$)|__-?\d{10}"
    r"|__(in|range|i?regex|(iso_)?year|has_(any_)?keys)(__(?!gte_|lte_)|$)"
)


def _as_admin_action(name: str) -> Callable[..., HttpResponse]:
    """Return a Django admin action that displays the confirmation page."""

    def confirm(admin: JobAdmin, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse:
        return pages.actions.confirm_selected(admin, request, name)

    confirm.__name__ = name
    confirm.short_description = MENU[name]  # type: ignore[attr-defined]
    return confirm


class JobAdmin(BelayModelAdmin):
    """Admin for jobs, with the changelist, actions, detail page, add page and graphs."""

    list_display = ("number", "standing", "what", "tries", "time")
    list_display_links = ("number",)
    list_filter = FILTERS
    list_select_related = ()
    sortable_by = ()
    empty_value_display = ""
    ordering = ("-id",)
    search_fields = ("id",)
    search_help_text = _(
        "Search by job ID, unique key, workflow ID, kind, error or argument. Use name=value to match a value "
        "in the input or metadata exactly."
    )
    change_list_template = "django_belay/admin/job_list.html"
    actions = [_as_admin_action(name) for name in MENU]

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view
        return [
            path("act/<str:name>/", view(self.action_view), name="belay_job_act"),
            path("<int:job_id>/progress/", view(self.progress_view), name="belay_job_progress"),
            path("<int:job_id>/value/", view(self.value_view), name="belay_job_value"),
            path("workflow/", view(self.workflow_view), name="belay_job_workflow"),
            path("<int:job_id>/tree/", view(self.tree_view), name="belay_job_tree"),
            *super().get_urls(),
        ]

    # The changelist

    def get_queryset(self, request: HttpRequest) -> pages.job_query.JobListQuerySet:
        queryset: pages.job_query.JobListQuerySet = pages.job_query.JobListQuerySet.all_jobs().order_by("-pk")
        return queryset

    def get_search_results(
        self, request: HttpRequest, queryset: Any, search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        return pages.changelist.get_search_results(request, queryset, search_term)

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        """Reject lookups that could cause a database error or reveal payloads without permission.

        Django allows filtering on any field in the URL, which would let a user guess a payload bit by bit.
        """
        if "\0" in value or _UNSAFE_LOOKUPS.search(lookup):
            return False
        is_payload = privacy.is_payload_lookup(lookup, value, columns=("input", "meta", "result", "errors"))
        # The list's own filter is also named errors.
        if is_payload and lookup != "errors" and not has_perm(request, "view_job_payload"):
            return False
        return super().lookup_allowed(lookup, value, request)

    def get_selection(self, request: HttpRequest, query: str) -> pages.changelist.FilterOnlyChangeList:
        return pages.changelist.get_selection(self, request, query)

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[pages.changelist.JobChangeList]:
        return pages.changelist.JobChangeList

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        if ERROR_FLAG in request.GET:
            warning = gettext("The filters are invalid. Showing all jobs.")
            self.message_user(request, warning, messages.WARNING, fail_silently=True)
        if request.method == "GET" and request.GET.get("q") and not has_perm(request, "view_job_payload"):
            note = gettext(
                "Inputs and errors were not searched, because you don’t have permission to view them."
            )
            self.message_user(request, note, messages.INFO, fail_silently=True)
        title = capfirst(self.opts.verbose_name_plural)
        return super().changelist_view(request, {"title": title, **(extra_context or {})})

    def rows(self, request: HttpRequest, ids: Sequence[int]) -> list[Job]:
        return pages.changelist.load_rows(request, ids)

    @admin.display(description=_("job"))
    def number(self, job: Job) -> str:
        return str(job.pk)

    @admin.display(description=_("state"))
    def standing(self, job: Job) -> SafeString:
        return pages.changelist.render_state(job)

    @admin.display(description=_("kind and queue"))
    def what(self, job: Job) -> SafeString:
        return pages.changelist.render_kind(job)

    @admin.display(description=pgettext_lazy("of a job", "attempt"))
    def tries(self, job: Job) -> SafeString:
        return pages.changelist.render_attempts(job)

    @admin.display(description=pgettext_lazy("of a job", "time"))
    def time(self, job: Job) -> SafeString:
        return pages.changelist.render_time(job)

    # Actions

    def get_actions(self, request: HttpRequest, action_location: Any = None) -> dict[str, Any]:
        """Return only the actions that the user may run."""
        actions, ours = super().get_actions(request, action_location), pages.definitions.ACTIONS
        return {
            name: action
            for name, action in actions.items()
            if name not in ours or ours[name].is_allowed(request)
        }

    def response_action(self, request: HttpRequest, queryset: Any, *args: Any, **kwargs: Any) -> Any:
        """Validate the selected IDs first, because malformed IDs cause a server error in Django."""
        pages.actions.parse_ids(request.POST.getlist(ACTION_CHECKBOX_NAME))
        return super().response_action(request, queryset, *args, **kwargs)

    @method_decorator(transaction.non_atomic_requests)
    def action_view(self, request: HttpRequest, name: str) -> HttpResponse:
        return pages.actions.action_view(self, request, name)

    def confirm(
        self,
        request: HttpRequest,
        action: pages.definitions.Action,
        run: pages.ActionRun,
        form: pages.ActionForm | None = None,
    ) -> HttpResponse:
        return pages.actions.confirm(self, request, action, run, form)

    # Other pages

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        return pages.detail.change_view(self, request, object_id, form_url, extra_context)

    def history_view(self, request: HttpRequest, object_id: str, extra_context: Any = None) -> HttpResponse:
        response = super().history_view(request, object_id, extra_context)
        if isinstance(response, TemplateResponse) and (context := response.context_data):
            with_payloads = has_perm(request, "view_job_payload")
            pages.history.prepare_entries(
                context["object"], context["action_list"], with_payloads=with_payloads
            )
        return response

    def get_paginator(self, request: HttpRequest, queryset: Any, *args: Any, **kwargs: Any) -> Any:
        """Limit the history view to entries since the job was inserted, to avoid scanning the whole log."""
        if queryset.model is LogEntry:
            assert request.resolver_match is not None
            job = Job.objects.only("inserted_at").get(pk=request.resolver_match.kwargs["object_id"])
            queryset = pages.history.entries_since(queryset, job.inserted_at)
        return super().get_paginator(request, queryset, *args, **kwargs)

    def progress_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        return pages.detail.progress_view(self, request, job_id)

    def value_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        return pages.detail.value_view(self, request, job_id)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return has_perm(request, "enqueue_job") and self.has_view_permission(request)

    @method_decorator([transaction.non_atomic_requests, sensitive_post_parameters(), sensitive_variables()])
    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        return pages.enqueue.add_view(self, request, form_url, extra_context)

    def workflow_view(self, request: HttpRequest) -> HttpResponse:
        return pages.graph.workflow_view(self, request)

    def tree_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        return pages.graph.tree_view(self, request, job_id)
