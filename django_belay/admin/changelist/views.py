"""The list of jobs: what is shown of each."""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import copy
from datetime import datetime
from typing import Any, Final

from django.contrib import admin, messages
from django.contrib.admin.views.main import ERROR_FLAG
from django.db.models import Func, QuerySet, TextField
from django.http import HttpRequest, HttpResponse, QueryDict
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext, pgettext_lazy
from django.utils.translation import gettext_lazy as _

from django_belay.admin.base import DeskAdmin, may
from django_belay.admin.error_display import happened, said
from django_belay.admin.formatting import ago, badge, current, is_endless, marked, span, spent, tokens
from django_belay.admin.job_query import ListedJobs
from django_belay.admin.payload import legible
from django_belay.admin.urls import link, page_url
from django_belay.models import Job

from .filters import FILTERS
from .pagination import JobChangeList, Matching
from .search import search

#: What the rows show; the payloads of fifty jobs may be megabytes.
SHOWN: Final = (
    "id", "kind", "queue", "state", "attempt", "max_attempts", "inserted_at", "ready_at", "started_at",
    "finished_at", "lease_until", "cancel_requested", "workflow_id", "wf_name", "parent_id", "cron_name",
    "spent_usd_micros", "spent_tokens",
)  # fmt: skip
#: Conditions that stop the query at values that they do not take, where others find nothing.
_FAILING: Final = re.compile(
    r"^wf_(deps|ignore)|^result(?!__isnull$)|^parent__(?!exact$)|__-?\d{10}"
    r"|__(in|range|i?regex|(iso_)?year|has_(any_)?keys)(__(?!gte_|lte_)|$)"
)
#: What is told of the newest error.
LAST: Final = ("type", "error", "reason")


class LastError(Func):
    """A member of the newest entry of ``errors`` as text, cut."""

    output_field = TextField()
    arity = 1

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        return super().as_sql(compiler, connection, template="left(%(expressions)s #>> '{-1,%(part)s}', 500)")

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        return super().as_sql(
            compiler, connection, template="substr(json_extract(%(expressions)s, '$[#-1].%(part)s'), 1, 500)"
        )


class JobList(DeskAdmin):
    """Jobs, newest first."""

    list_display = ("number", "standing", "what", "tries", "time")
    list_display_links = ("number",)
    list_filter = FILTERS
    list_select_related = ()
    sortable_by = ()
    empty_value_display = ""
    ordering = ("-id",)
    search_fields = ("id",)
    search_help_text = _(
        "A job's id, a unique key, a workflow's id, the beginning of a kind, or name=value for a value in the "
        "input or the metadata."
    )
    change_list_template = "django_belay/admin/job_list.html"

    # -- which jobs ----------------------------------------------------------------------

    def get_queryset(self, request: HttpRequest) -> ListedJobs:
        found: ListedJobs = ListedJobs.all_there_are().order_by("-pk")
        return found

    def get_search_results(
        self, request: HttpRequest, queryset: Any, search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        return search(queryset, search_term, may_read=may(request, "view_job_payload")), False

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        """Django takes any column in the address: a payload could be guessed letter by letter.

        Nor may it name what the database would fail at.
        """
        if "\0" in value or _FAILING.search(lookup):
            return False
        column, _within, rest = lookup.partition("__")
        is_payload = column in ("input", "meta", "result") or (
            column == "errors" and rest not in ("", "exact")
        )
        if is_payload and not may(request, "view_job_payload"):
            return False
        return super().lookup_allowed(lookup, value, request)

    def selection(self, request: HttpRequest, query: str) -> Matching:
        """What the list shows for a query string; its ``queryset`` has the jobs of all pages.

        Raises:
            IncorrectLookupParameters: The list would refuse it, too.
            DisallowedModelAdminLookup: The same.
        """
        asked = copy(request)
        asked.GET = QueryDict(query.removeprefix("?"))
        return Matching(
            asked, self.model, self.get_list_display(asked), (), self.get_list_filter(asked), None,
            self.get_search_fields(asked), False, self.list_per_page, 0, (), self, (), None,
        )  # fmt: skip

    # -- the page ------------------------------------------------------------------------

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[JobChangeList]:
        return JobChangeList

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        if ERROR_FLAG in request.GET:
            warning = gettext("The filters were not understood: these are all jobs.")
            self.message_user(request, warning, messages.WARNING, fail_silently=True)
        title = capfirst(self.opts.verbose_name_plural)
        return super().changelist_view(request, {"title": title, **(extra_context or {})})

    def rows(self, request: HttpRequest, ids: Sequence[int]) -> list[Job]:
        """The jobs of a page in the order of their ids; those that are gone are left out."""
        jobs = Job.objects.filter(pk__in=ids).only(*SHOWN)
        if may(request, "view_job_payload"):
            jobs = jobs.annotate(**{f"last_{name}": LastError("errors", part=name) for name in LAST})
        found = {job.pk: job for job in jobs.order_by()} if ids else {}
        return [found[job_id] for job_id in ids if job_id in found]

    # -- columns -------------------------------------------------------------------------

    @admin.display(description=_("job"))
    def number(self, job: Job) -> str:
        return str(job.pk)

    @admin.display(description=_("state"))
    def standing(self, job: Job) -> SafeString:
        return badge(job.state)

    @admin.display(description=_("kind and queue"))
    def what(self, job: Job) -> SafeString:
        """What runs, where, of which workflow, parent or schedule, and what last went wrong."""
        queue, of = legible(job.queue), _belonging(job)
        where = format_html("{} · {}", queue, of) if of else queue
        return format_html("{}{}", _two_lines(legible(job.kind), where), _last_error(job))

    @admin.display(description=pgettext_lazy("of a job", "attempt"))
    def tries(self, job: Job) -> SafeString:
        """Which attempt of how many, and what the job has cost."""
        cost = spent(job.spent_usd_micros) or tokens(job.spent_tokens)
        return _two_lines(f"{job.attempt}/{job.max_attempts}", cost)

    @admin.display(description=pgettext_lazy("of a job", "time"))
    def time(self, job: Job) -> SafeString:
        """Since when it stands as it does, or when it ended and how long it took."""
        now = current()
        text, instant, more = _said_of_time(job, now)
        return _two_lines(marked(text, instant), more)


def _said_of_time(job: Job, now: datetime) -> tuple[str, datetime, str]:
    """What is to be said of a job's time, the instant that it is about, and more."""
    if job.finished_at is not None:
        took = span(job.finished_at - job.started_at) if job.started_at else ""
        return (
            ago(job.finished_at, now),
            job.finished_at,
            gettext("took %(span)s") % {"span": took} if took else "",
        )
    if job.state == "running":
        since = job.started_at or job.inserted_at
        more = gettext("asked to stop") if job.cancel_requested else ""
        if job.lease_until is not None and job.lease_until < now:
            more = gettext("its worker is silent")
        return gettext("running for %(span)s") % {"span": span(now - since)}, since, more
    if job.state == "ready" and job.ready_at is not None and job.ready_at > now:
        return gettext("never") if is_endless(job.ready_at) else ago(job.ready_at, now), job.ready_at, ""
    since = (job.ready_at if job.state == "ready" else job.started_at) or job.inserted_at
    return gettext("waiting for %(span)s") % {"span": span(now - since)}, since, ""


def _last_error(job: Any) -> SafeString | str:
    """The first line of the newest error, for whom it was read."""
    parts = {name: getattr(job, f"last_{name}", None) for name in LAST}
    entry = {name: text for name, text in parts.items() if text}
    if not entry:
        return ""
    told = said(entry)
    line = told.line if told else happened(entry)
    return format_html('<span class="belay-error" title="{}">{}</span>', told.text if told else "", line)


def _belonging(job: Job) -> SafeString | str:
    if job.workflow_id:
        return link(job.wf_name or job.workflow_id, page_url("job_workflow", id=job.workflow_id))
    if job.parent_id:
        return link(gettext("child of %(id)s") % {"id": job.parent_id}, page_url("job_tree", job.parent_id))
    return legible(job.cron_name or "")


def _two_lines(first: SafeString | str, second: SafeString | str) -> SafeString:
    if not second:
        return format_html("{}", first)
    return format_html('{}<br> <span class="quiet">{}</span>', first, second)
