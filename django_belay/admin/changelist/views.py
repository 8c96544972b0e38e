"""The job changelist, with its columns and keyset pagination, which avoids offsets and full counts."""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import copy
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from django.contrib.admin.views.main import PAGE_VAR, SEARCH_VAR, ChangeList
from django.db.models import Case, F, Q, QuerySet, TextField, When
from django.db.models.functions import Cast, Length
from django.db.models.lookups import LessThanOrEqual
from django.http import HttpRequest, QueryDict
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext

from django_belay import conf
from django_belay._api.extension_jobs import format_attempts
from django_belay._api.formatting import DisplayCount, format_duration
from django_belay._api.privacy import is_payload_lookup
from django_belay._api.timezones import to_utc
from django_belay.admin.base import has_perm
from django_belay.admin.error_display import describe_error, get_error_message
from django_belay.admin.formatting import format_cost, format_tokens, job_badge, time_tag, tone_badge
from django_belay.admin.job_query import IdRange, JobListQuerySet, ScanResult
from django_belay.admin.payload import format_arguments, sanitize
from django_belay.admin.urls import link, page_url, parse_digits
from django_belay.explanation.states import with_display_state
from django_belay.explanation.times import format_elapsed, format_relative, is_infinite
from django_belay.explanation.values import MAX_BYTES
from django_belay.models import Job
from django_belay.queries.last_error import LastError
from django_belay.queries.retrying import current_errors
from django_belay.queries.search import ERROR_KEYS
from django_belay.records.messages import CONTINUED
from django_belay.records.reserved import FIRST_KEY

from .search import find_hidden, iter_named_kinds, search

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: Counting stops at this number of jobs.
MAX_COUNTED: Final = 1_000
#: The most kinds that a search offers as filters.
MAX_OFFERED_KINDS: Final = 10

_CURSOR: Final = re.compile(r"(older|newer)-(\d{1,18})")

#: The fields loaded for each row. Payloads are loaded separately, with a size limit.
LIST_FIELDS: Final = (
    "id", "kind", "queue", "state", "attempt", "max_attempts", "inserted_at", "ready_at", "started_at",
    "finished_at", "lease_until", "cancel_requested", "workflow_id", "wf_name", "parent_id", "cron_name",
    "spent_usd_micros", "spent_tokens",
)  # fmt: skip


class FilterOnlyChangeList(ChangeList):
    """A changelist that only builds the filtered ``queryset`` and loads no results."""

    queryset: JobListQuerySet

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> JobListQuerySet:
        """Keep a lookup in the URL, such as ``input__card__startswith``, from matching a job that hides an argument."""
        jobs: Any = super().get_queryset(request, exclude_parameters)
        lookups = ((name, value) for name, values in request.GET.lists() for value in values)
        if any(is_payload_lookup(*one, columns=("input", "meta")) for one in lookups):
            return jobs.exclude(find_hidden(jobs).match_jobs())  # type: ignore[no-any-return]
        return jobs  # type: ignore[no-any-return]

    def get_results(self, request: HttpRequest) -> None:
        self.result_count, self.result_list = 0, []


class JobChangeList(FilterOnlyChangeList):
    """A page of jobs, newest first.

    Attributes:
        count: The number of matching jobs. Set only on the first page.
        newer, older: The query strings of the adjacent pages, or empty if there is no such page.
        end: The last job ID examined, if the scan limit was reached.
        numbered_job: The job whose ID is the search text. The list shows the jobs that contain that number.
        text_search: The query string that searches for the text, if the list shows the jobs that it identifies.
        named_kinds: The kinds that the search names, each with the query string that filters by it instead.
    """

    count: DisplayCount | None = None
    newer = older = text_search = ""
    numbered_job: Job | None = None
    named_kinds: Sequence[tuple[str, str]] = ()
    end: int | None = None

    def get_results(self, request: HttpRequest) -> None:
        size = self.list_per_page
        cursor = _CURSOR.fullmatch(request.GET.get(PAGE_VAR, ""))
        ids: Sequence[int]
        if cursor is not None and cursor[1] == "newer":
            ids = self._newer_page(int(cursor[2]), size)
        elif cursor is not None:
            ids = self._paginate(self.queryset.scan(IdRange(before=int(cursor[2])), size), size)
            self.newer = self._page_query("newer", ids[0] if ids else int(cursor[2]) - 1)
        else:
            ids = self._first_page(size)
        self.result_list = self.model_admin.rows(request, ids)  # type: ignore[attr-defined]
        self.result_count = self.full_result_count = len(ids) if self.count is None else int(self.count)
        self.show_full_result_count = False
        self.show_admin_actions = bool(ids)
        self.can_show_all = self.multi_page = False
        if has_perm(request, "view_job_payload"):
            self._offer_other_meanings(self.query.strip())
        if self.query and not self.params.get("kind"):
            self.named_kinds = [
                (sanitize(kind), self.get_query_string({"kind": kind, SEARCH_VAR: rest or None}))
                for kind, rest in islice(iter_named_kinds(self.queryset, self.query), MAX_OFFERED_KINDS)
            ]

    def _offer_other_meanings(self, text: str) -> None:
        if (job_id := parse_digits(text)) is not None:
            self.numbered_job = Job.objects.filter(pk=job_id).only("id").first()
        if self.queryset.plan.is_by_identifier:
            quoted = text.replace("\\", "\\\\").replace('"', '\\"')
            self.text_search = self.get_query_string({SEARCH_VAR: f'"{quoted}"'})

    def _first_page(self, size: int) -> Sequence[int]:
        result = self.queryset.scan(IdRange(), max(MAX_COUNTED, size))
        self.count = DisplayCount(len(result.ids), has_more=result.has_more or result.end is not None)
        return self._paginate(result, size)

    def _paginate(self, result: ScanResult, size: int) -> Sequence[int]:
        ids = result.ids[:size]
        if result.has_more or len(result.ids) > size:
            self.older = self._page_query("older", ids[-1])
        elif result.end is not None:
            self.end, self.older = result.end, self._page_query("older", result.end)
        return ids

    def _newer_page(self, after: int, size: int) -> Sequence[int]:
        result = self.queryset.scan(IdRange(after=after, ascending=True), size)
        if not result.has_more and result.end is None:
            return self._first_page(size)  # At most one page of newer jobs remains.
        ids = result.ids[::-1]
        self.older = self._page_query("older", ids[-1] if ids else after + 1)
        if result.has_more:
            self.newer = self._page_query("newer", ids[0])
        else:
            self.end = result.end
            self.newer = self._page_query("newer", result.end or 0)
        return ids

    @property
    def newest(self) -> str:
        """The query string of the first page."""
        return self.get_query_string()

    def _page_query(self, direction: str, job_id: int) -> str:
        return self.get_query_string({PAGE_VAR: f"{direction}-{job_id}"})


def get_search_results(request: HttpRequest, queryset: Any, search_term: str) -> tuple[QuerySet[Any], bool]:
    return search(queryset, search_term, with_payloads=has_perm(request, "view_job_payload")), False


def get_selection(model_admin: JobAdmin, request: HttpRequest, query: str) -> FilterOnlyChangeList:
    """Return a changelist whose ``queryset`` holds all jobs that match a query string, on any page.

    Raises:
        IncorrectLookupParameters: A filter is invalid.
        DisallowedModelAdminLookup: A lookup is not allowed.
    """
    request = copy(request)
    request.GET = QueryDict(query.removeprefix("?"))
    return FilterOnlyChangeList(
        request, model_admin.model, model_admin.get_list_display(request), (), model_admin.get_list_filter(request), None,
        model_admin.get_search_fields(request), False, model_admin.list_per_page, 0, (), model_admin, (), None,
    )  # fmt: skip


def load_rows(request: HttpRequest, ids: Sequence[int]) -> list[Job]:
    """Load the jobs in the order of ``ids``, omitting any that no longer exist."""
    jobs = with_display_state(Job.objects.filter(pk__in=ids).only(*LIST_FIELDS))
    jobs = jobs.annotate(
        has_continued=Q(result=CONTINUED),
        is_continuation=Q(meta__has_key=FIRST_KEY),
    )
    jobs = jobs.annotate(dismissed=Case(When(state="failed", then=LastError("errors", part="dismissed"))))
    if has_perm(request, "view_job_payload"):
        is_small = LessThanOrEqual(Length(Cast("input", TextField())), MAX_BYTES)
        jobs = jobs.annotate(small_input=Case(When(is_small, then=F("input"))))
        jobs = jobs.annotate(
            **{f"last_{name}": LastError(current_errors(), part=name) for name in ERROR_KEYS}
        )
    by_id = {job.pk: job for job in jobs.order_by()} if ids else {}
    return [by_id[job_id] for job_id in ids if job_id in by_id]


def render_state(job: Job) -> SafeString:
    if getattr(job, "dismissed", None):
        return tone_badge("still", gettext("dismissed"))
    return job_badge(job)


def render_kind(job: Job) -> SafeString:
    """Display the job's kind, queue, origin (workflow, parent or schedule), arguments and last error."""
    queue, origin = sanitize(job.queue), _origin(job)
    return format_html(
        '<span class="belay-clip"><bdi title="{kind}">{kind}</bdi> {arguments}</span> '
        '<span class="belay-clip"><span class="quiet">{source}</span> {error}</span>',
        kind=sanitize(job.kind),
        arguments=_arguments(job),
        source=format_html("{} · {}", queue, origin) if origin else queue,
        error=_last_error(job),
    )


def render_attempts(job: Job) -> SafeString:
    """Display the job's attempt count and cost."""
    cost = format_cost(job.spent_usd_micros) or format_tokens(job.spent_tokens)
    return _two_lines(format_attempts(job.kind, job.attempt, job.max_attempts), cost)


def render_time(job: Job) -> SafeString:
    """Display when the job is due, when it started, or when it finished and how long it took."""
    now = conf.clock().now()
    text, timestamp, note = _describe_time(job, now)
    return _two_lines(time_tag(text, timestamp), note)


def _describe_time(job: Job, now: datetime) -> tuple[str, datetime, str]:
    """Return the time column's main text, the timestamp that it refers to, and a secondary line."""
    note = ""
    if job.finished_at is not None:
        if duration := format_elapsed(job, now):
            is_part = getattr(job, "has_continued", False) or getattr(job, "is_continuation", False)
            note = (
                gettext("%(duration)s for this continuation")
                if is_part
                else gettext("%(duration)s start to finish")
            )
            note %= {"duration": duration}
        return format_relative(job.finished_at, now), job.finished_at, note
    if job.state == "running":
        note = gettext("cancellation requested") if job.cancel_requested else ""
        if job.lease_until is not None and to_utc(job.lease_until) < now:
            note = gettext("lease expired")
    if job.state == "ready" and job.ready_at is not None and to_utc(job.ready_at) > now:
        due = gettext("never") if is_infinite(job.ready_at) else format_relative(job.ready_at, now)
        return due, job.ready_at, note
    is_queued = job.state in ("ready", "held")
    if job.started_at is not None and not is_queued:  # The start of the current run or wait is not stored.
        return (
            gettext("started %(ago)s") % {"ago": format_relative(job.started_at, now)},
            job.started_at,
            note,
        )
    since = (job.ready_at if is_queued else None) or job.inserted_at
    duration = format_duration(now - to_utc(since))
    return gettext("waiting for %(duration)s") % {"duration": duration}, since, note


def _arguments(job: Any) -> SafeString | str:
    """Render the arguments. They are only loaded for users who may view payloads."""
    if not hasattr(job, "small_input"):
        return ""
    value = job.small_input
    text = gettext("Input too large to show here.") if value is None else format_arguments(job.kind, value)
    return (
        format_html('<span class="belay-arguments" dir="auto" title="{0}">{0}</span>', text) if text else ""
    )


def _last_error(job: Any) -> SafeString | str:
    """Render the first line of the last error. It is only loaded for users who may view payloads."""
    parts = {name: getattr(job, f"last_{name}", None) for name in ERROR_KEYS}
    entry = {name: text for name, text in parts.items() if text}
    if not entry:
        return ""
    message = get_error_message(entry)
    line = message.line if message else describe_error(entry)
    if job.state == "succeeded":
        text = format_html(gettext("Earlier error: {error}"), error=line)
        return format_html('<span class="quiet">· {}</span>', text)
    return format_html(
        '<span class="belay-error" title="{}">{}</span>', message.text if message else "", line
    )


def _origin(job: Job) -> SafeString | str:
    if job.workflow_id:
        # A batch only numbers its members.
        name = job.workflow_id if (job.wf_name or "0").isdigit() else job.wf_name
        return link(name, page_url("job_workflow", id=job.workflow_id))
    if job.parent_id:
        return link(gettext("child of %(id)s") % {"id": job.parent_id}, page_url("job_tree", job.parent_id))
    return sanitize(job.cron_name or "")


def _two_lines(first: SafeString | str, second: SafeString | str) -> SafeString:
    if not second:
        return format_html("{}", first)
    return format_html('{}<br> <span class="quiet">{}</span>', first, second)
