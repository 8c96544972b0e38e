"""Sidebar filters for the job changelist."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.core.exceptions import PermissionDenied
from django.db.models import Q
from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy
from rangefilter.filters import DateTimeRangeFilter

from django_belay import conf
from django_belay.admin.base import has_perm
from django_belay.admin.boundary import pages
from django_belay.contract.state import INCOMPLETE, to_stored_state
from django_belay.models import Cron, JobState, retrying_condition
from django_belay.parsing import ParseError, clean, parse_id
from django_belay.queries.retrying import error_condition
from django_belay.registry import registry

if TYPE_CHECKING:
    from django_belay.admin.job_query import JobListQuerySet

Choice = tuple[str, "str | Promise"]

#: Maximum number of kinds listed. Other kinds can be found with the search box.
MAX_KINDS: Final = 200


class JobListFilter(admin.ListFilter):
    """The base class for job filters with a single query parameter."""

    parameter: ClassVar[str]
    #: Whether the filter is expanded by default.
    is_open: ClassVar[bool] = False

    def __init__(self, request: HttpRequest, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        super().__init__(request, params, model, model_admin)
        submitted = [params.pop(name)[-1] for name in self.expected_parameters() if name in params]
        self.value: str = submitted[0] if submitted else ""

    def has_output(self) -> bool:
        return True

    def expected_parameters(self) -> list[Any]:
        return [self.parameter, f"{self.parameter}__exact"]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return self.narrow(queryset, self.value) if self.value else queryset

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        """Filter ``jobs`` by ``value``, using the queryset method that matches the available index."""
        raise NotImplementedError


class ChoiceFilter(JobListFilter):
    """A filter with a link for each value."""

    template = "django_belay/admin/job_list_choices.html"
    all_label: str | Promise = _("All")

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        """Return the (value, label) choices. The selected value is added automatically if missing."""
        raise NotImplementedError

    def choices(self, changelist: Any) -> Iterator[Any]:
        remove = self.expected_parameters()
        yield {
            "selected": not self.value,
            "query_string": changelist.get_query_string(remove=remove),
            "display": self.all_label,
        }
        options = list(self.get_options(changelist.root_queryset))
        if self.value and self.value not in dict(options):
            options.append((self.value, self.value))
        for value, label in options:
            yield {
                "selected": value == self.value,
                "query_string": changelist.get_query_string({self.parameter: value}, remove),
                "display": pages.payload.sanitize(str(label)),
            }


class StateFilter(ChoiceFilter):
    """A filter by state, with additional choices for jobs that are due, scheduled, retrying or unfinished."""

    title = _("state")
    parameter = "state"
    is_open = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.value = to_stored_state(self.value)

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        return [
            *JobState.choices,
            ("due", pgettext_lazy("jobs", "due")),
            ("scheduled", pgettext_lazy("jobs", "scheduled")),
            ("retrying", pgettext_lazy("jobs", "retrying")),
            ("failing", pgettext_lazy("jobs", "failed or retrying")),
            ("unresolved", pgettext_lazy("jobs", "failed, not dismissed")),
            ("mismatched", pgettext_lazy("jobs", "frozen by a mismatch or an error")),
            ("unfinished", pgettext_lazy("jobs", "unfinished")),
        ]

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        if value == "unfinished":
            return jobs.filter_groups(
                Q(state__in=sorted(INCOMPLETE)), lambda group: group.state in INCOMPLETE
            )
        if value == "due":
            return jobs.filter_due(conf.clock().now())
        if value == "scheduled":
            ready = jobs.filter_groups(Q(state="ready"), lambda group: group.state == "ready")
            return ready.filter(~retrying_condition(), ready_at__gt=conf.clock().now())
        if value == "mismatched":
            paused = jobs.filter_groups(Q(state="paused"), lambda group: group.state == "paused")
            return paused.auto_frozen()
        if value == "unresolved":
            return jobs.filter_unresolved()
        if value in ("retrying", "failing"):
            return jobs.filter_retrying(or_states=["failed"] if value == "failing" else [])
        return jobs.filter_groups(Q(state=value), lambda group: group.state == value)


class QueueFilter(ChoiceFilter):
    title = _("queue")
    parameter = "queue"
    is_open = True

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        return [(name, name) for name in sorted({*conf.get().queues, *jobs.groups.list_queues()})]

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        return jobs.filter_groups(Q(queue=value), lambda group: group.queue == value)


class KindFilter(ChoiceFilter):
    title = _("kind")
    parameter = "kind"

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        names = jobs.groups.distinct("kind") or {definition.kind for definition in registry}
        return [(name, name) for name in sorted(names)[:MAX_KINDS]]

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        return jobs.filter_groups(Q(kind=value), lambda group: group.kind == value)


class CronFilter(ChoiceFilter):
    title = _("schedule")
    parameter = "cron"

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        names = {*conf.get().crons, *Cron.objects.values_list("name", flat=True)}
        return [(name, name) for name in sorted(names)]

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        return jobs.filter_selective(Q(cron_name=value))


class ErrorFilter(ChoiceFilter):
    title = _("errors")
    parameter = "errors"

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        return [("yes", _("With errors"))]

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        if value != "yes":
            raise IncorrectLookupParameters(f"errors={value}")
        return jobs.exclude(errors=[])


class FailureFilter(ChoiceFilter):
    """A filter by the exception and location of the last error. The failures page links to it."""

    title = _("failure")
    parameter = "failure"
    is_open = True

    @staticmethod
    def format_value(exception: str, location: str) -> str:
        return f"{exception}@{location}"

    def has_output(self) -> bool:
        return bool(self.value)

    def get_options(self, jobs: JobListQuerySet) -> Iterable[Choice]:
        exception, _at, location = self.value.partition("@")
        return [(self.value, f"{pages.error_display.describe_exception(exception)} {location}")]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if not has_perm(request, "view_job_payload"):
            raise PermissionDenied
        exception, _at, location = self.value.partition("@")
        return queryset.filter(error_condition(exception, location))


class Field(NamedTuple):
    """An input in a filter's form. ``kind`` is the HTML input type."""

    name: str
    label: str | Promise
    kind: str
    value: str


class WorkflowFilter(JobListFilter):
    """A filter with a text input for a workflow ID."""

    title = _("workflow")
    parameter = "workflow"
    label = _("Workflow ID")
    template = "django_belay/admin/job_list_form.html"
    #: Why the value is invalid. The filter then matches no jobs, so that an action can't select too many.
    error: str | Promise = ""

    def choices(self, changelist: Any) -> Iterator[Any]:
        yield _form_context(changelist, [[Field(self.parameter, self.label, "text", self.value)]], self)

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        return jobs.filter_selective(Q(workflow_id__in=(value, clean(value))))


class ParentFilter(WorkflowFilter):
    """A filter with a text input for a parent job ID."""

    title = _("parent")
    parameter = "parent"
    label = _("Parent job ID")

    def narrow(self, jobs: JobListQuerySet, value: str) -> JobListQuerySet:
        try:
            return jobs.filter_selective(Q(parent_id=parse_id(clean(value).removeprefix("#"))))
        except ParseError:
            self.error = _("Enter one job ID.")
            return jobs.filter_selective(Q(pk__in=()))


class TimestampFilter(DateTimeRangeFilter):  # type: ignore[misc]
    """A filter by timestamp range. Both ends are included whole, whether they name a day, minute or second."""

    template = "django_belay/admin/job_list_form.html"
    used_parameters: dict[str, Any]
    submitted: dict[str, str]
    error: str | Promise = ""
    titles: ClassVar = {
        "inserted_at": _("enqueue time"),
        "started_at": _("start time"),
        "finished_at": _("finish time"),
        "ready_at": _("due time"),
    }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.title = self.titles[self.field_path]

    def get_form(self, request: HttpRequest) -> Any:
        submitted = {name: values[-1] for name, values in self.used_parameters.items()}
        self.submitted = dict(submitted)
        for side, time in ((self.lookup_kwarg_gte, "00:00"), (self.lookup_kwarg_lte, "23:59")):
            if submitted.get(f"{side}_0"):
                submitted[f"{side}_1"] = submitted.get(f"{side}_1") or time
            elif submitted.get(f"{side}_1"):
                self.error = _("Enter a date as well as a time.")
        if end := submitted.get(f"{self.lookup_kwarg_lte}_1"):
            submitted[f"{self.lookup_kwarg_lte}_1"] = _extend_to_end(clean(end))
        self.used_parameters = submitted
        return super().get_form(request)

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if not any(self.used_parameters.values()):
            return queryset
        bounds = self._make_query_filter(request, self.form.cleaned_data) if self.form.is_valid() else {}
        if not bounds or not all(1 < at.year < 9999 for at in bounds.values()):
            self.error = self.error or _("Enter a valid date and time.")
            return queryset.filter_selective(Q(pk__in=()))
        return self._bound_scan(queryset.filter(**bounds), bounds)

    def _bound_scan(self, jobs: JobListQuerySet, bounds: dict[str, datetime]) -> JobListQuerySet:
        """Derive bounds on ``inserted_at`` from the filter, to narrow the scan.

        A job starts and finishes after it is inserted, but ``ready_at`` can be any time.
        """
        if self.field_path == "ready_at":
            return jobs
        until = bounds.get(f"{self.field_path}__lte")
        since = bounds.get("inserted_at__gte")
        return jobs.with_insertion_bounds(since=since, until=until)

    def choices(self, changelist: Any) -> Iterator[Any]:
        sides = ((self.lookup_kwarg_gte, _("From")), (self.lookup_kwarg_lte, _("To")))
        rows = [
            [
                Field(f"{name}_0", label, "date", self.submitted.get(f"{name}_0", "")),
                Field(f"{name}_1", _("time"), "time", self.submitted.get(f"{name}_1", "")),
            ]
            for name, label in sides
        ]
        yield _form_context(changelist, rows, self)


def _extend_to_end(time: str) -> str:
    """Return the last microsecond of a minute such as ``20:06``, or of a second such as ``20:06:30``."""
    if re.fullmatch(r"\d\d?:\d\d?", time):
        time += ":59"
    return f"{time}.999999" if re.fullmatch(r"\d\d?:\d\d?:\d\d?", time) else time


def _form_context(changelist: Any, rows: list[list[Field]], spec: Any) -> dict[str, Any]:
    """Return the context for a filter form that preserves the other filters and needs no JavaScript."""
    own_params = spec.expected_parameters()
    others = [
        (name, value)
        for name, values in changelist.filter_params.items()
        if name not in own_params
        for value in values
    ]
    is_used = any(field.value for row in rows for field in row)
    return {
        "rows": rows,
        "hidden_params": others,
        "clear_url": changelist.get_query_string(remove=own_params) if is_used else "",
    }


#: In display order.
FILTERS: Final = (
    FailureFilter,
    StateFilter,
    QueueFilter,
    KindFilter,
    CronFilter,
    ErrorFilter,
    ("inserted_at", TimestampFilter),
    ("started_at", TimestampFilter),
    ("finished_at", TimestampFilter),
    ("ready_at", TimestampFilter),
    WorkflowFilter,
    ParentFilter,
)
