"""The filters beside the job list."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any, ClassVar, Final, NamedTuple

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.db.models import Q
from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy
from rangefilter.filters import DateTimeRangeFilter

from django_belay import conf
from django_belay.admin.job_query import ListedJobs
from django_belay.admin.payload import legible
from django_belay.contract.state import INCOMPLETE
from django_belay.models import Cron, JobState
from django_belay.registry import registry

Choice = tuple[str, "str | Promise"]

#: Kinds to choose from; the search finds the others.
MOST_KINDS: Final = 200


class ListedFilter(admin.ListFilter):
    """A filter with one parameter; how it narrows the jobs says what serves it."""

    parameter: ClassVar[str]
    #: Whether it is unfolded before anybody touches it.
    is_open: ClassVar[bool] = False

    def __init__(self, request: HttpRequest, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        super().__init__(request, params, model, model_admin)
        given = [params.pop(name)[-1] for name in self.expected_parameters() if name in params]
        self.value: str = given[0] if given else ""

    def has_output(self) -> bool:
        return True

    def expected_parameters(self) -> list[Any]:
        return [self.parameter, f"{self.parameter}__exact"]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return self.narrow(queryset, self.value) if self.value else queryset

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        """The jobs that the value means."""
        raise NotImplementedError


class ChoiceFilter(ListedFilter):
    """A filter with a link for each value."""

    template = "django_belay/admin/job_list_choices.html"
    everything: str | Promise = _("All")

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        """The values to choose from; the chosen one is added if it is not among them."""
        raise NotImplementedError

    def choices(self, changelist: Any) -> Iterator[Any]:
        remove = self.expected_parameters()
        yield {
            "selected": not self.value,
            "query_string": changelist.get_query_string(remove=remove),
            "display": self.everything,
        }
        offered = list(self.offered(changelist.root_queryset))
        if self.value and self.value not in dict(offered):
            offered.append((self.value, self.value))
        for value, label in offered:
            yield {
                "selected": value == self.value,
                "query_string": changelist.get_query_string({self.parameter: value}, remove),
                "display": legible(str(label)),
            }


class StateFilter(ChoiceFilter):
    """By state; also the jobs that are ready later, and those that have not ended."""

    title = _("state")
    parameter = "state"
    is_open = True

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        return [
            *JobState.choices,
            ("scheduled", pgettext_lazy("jobs", "scheduled for later")),
            ("unfinished", pgettext_lazy("jobs", "not ended")),
        ]

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        if value == "unfinished":
            return jobs.of_groups(Q(state__in=sorted(INCOMPLETE)), lambda group: group.state in INCOMPLETE)
        if value == "scheduled":
            ready = jobs.of_groups(Q(state="ready"), lambda group: group.state == "ready")
            return ready.filter(ready_at__gt=conf.clock().now())
        return jobs.of_groups(Q(state=value), lambda group: group.state == value)


class QueueFilter(ChoiceFilter):
    """By queue."""

    title = _("queue")
    parameter = "queue"
    is_open = True

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        return [(name, name) for name in sorted({*conf.get().queues, *jobs.groups.of("queue")})]

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        return jobs.of_groups(Q(queue=value), lambda group: group.queue == value)


class KindFilter(ChoiceFilter):
    """By kind."""

    title = _("kind")
    parameter = "kind"

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        names = jobs.groups.of("kind") or {definition.kind for definition in registry}
        return [(name, name) for name in sorted(names)[:MOST_KINDS]]

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        return jobs.of_groups(Q(kind=value), lambda group: group.kind == value)


class CronFilter(ChoiceFilter):
    """By the schedule that made them."""

    title = _("schedule")
    parameter = "cron"

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        names = {*conf.get().crons, *Cron.objects.values_list("name", flat=True)}
        return [(name, name) for name in sorted(names)]

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        return jobs.few(Q(cron_name=value))


class ErrorFilter(ChoiceFilter):
    """By whether an attempt has failed."""

    title = _("errors")
    parameter = "errors"

    def offered(self, jobs: ListedJobs) -> Iterable[Choice]:
        return [("yes", _("With errors"))]

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        if value != "yes":
            raise IncorrectLookupParameters(f"errors={value}")
        return jobs.exclude(errors=[])


# -- typed in ------------------------------------------------------------------------------


class Field(NamedTuple):
    """An input of a filter's form."""

    name: str
    label: str | Promise
    kind: str
    value: str


class WorkflowFilter(ListedFilter):
    """By workflow, whose id is typed in."""

    title = _("workflow")
    parameter = "workflow"
    template = "django_belay/admin/job_list_form.html"

    def choices(self, changelist: Any) -> Iterator[Any]:
        yield _form(changelist, [[Field(self.parameter, _("Workflow's id"), "text", self.value)]], self)

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        return jobs.few(Q(workflow_id=value))


class ParentFilter(WorkflowFilter):
    """By the job that spawned them."""

    title = _("parent")
    parameter = "parent"

    def choices(self, changelist: Any) -> Iterator[Any]:
        yield _form(changelist, [[Field(self.parameter, _("Parent's id"), "text", self.value)]], self)

    def narrow(self, jobs: ListedJobs, value: str) -> ListedJobs:
        if not (value.isascii() and value.isdigit() and len(value) < 19):
            raise IncorrectLookupParameters(f"parent={value}")
        return jobs.few(Q(parent_id=int(value)))


class InstantFilter(DateTimeRangeFilter):  # type: ignore[misc]
    """By the range of an instant; a date alone means all of its day."""

    template = "django_belay/admin/job_list_form.html"
    used_parameters: dict[str, Any]
    given: dict[str, str]
    titles: ClassVar = {
        "inserted_at": _("insertion"),
        "started_at": _("start"),
        "finished_at": _("end"),
        "ready_at": _("due time"),
    }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.title = self.titles[self.field_path]

    @property
    def is_open(self) -> bool:
        """Whether it is unfolded before anybody touches it."""
        return bool(self.used_parameters)

    def get_form(self, request: HttpRequest) -> Any:
        given = {name: values[-1] for name, values in self.used_parameters.items()}
        self.given = dict(given)
        for side, time in ((self.lookup_kwarg_gte, "00:00"), (self.lookup_kwarg_lte, "23:59:59.999999")):
            if given.get(f"{side}_0"):
                given[f"{side}_1"] = given.get(f"{side}_1") or time
            else:
                given.pop(f"{side}_1", None)
        self.used_parameters = given
        return super().get_form(request)

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if not self.used_parameters:
            return queryset
        if not self.form.is_valid():
            raise IncorrectLookupParameters(self.form.errors)
        between = self._make_query_filter(request, self.form.cleaned_data)
        if not all(1 < at.year < 9999 for at in between.values()):
            raise IncorrectLookupParameters(between)
        return self._where(queryset.filter(**between), between)

    def _where(self, jobs: ListedJobs, between: dict[str, datetime]) -> ListedJobs:
        """Jobs start and finish after they are inserted; ready they may be made for any instant."""
        if self.field_path == "ready_at":
            return jobs
        until = between.get(f"{self.field_path}__lte")
        since = between.get("inserted_at__gte")
        return jobs.inserted(since=since, until=until)

    def choices(self, changelist: Any) -> Iterator[Any]:
        sides = ((self.lookup_kwarg_gte, _("From")), (self.lookup_kwarg_lte, _("To")))
        rows = [
            [
                Field(f"{name}_0", label, "date", self.given.get(f"{name}_0", "")),
                Field(f"{name}_1", _("time"), "time", self.given.get(f"{name}_1", "")),
            ]
            for name, label in sides
        ]
        yield _form(changelist, rows, self)


def _form(changelist: Any, rows: list[list[Field]], of: Any) -> dict[str, Any]:
    """A form that keeps the other filters; it is sent without a script, too."""
    own = of.expected_parameters()
    others = [
        (name, value)
        for name, values in changelist.filter_params.items()
        if name not in own
        for value in values
    ]
    is_used = any(field.value for row in rows for field in row)
    return {
        "rows": rows,
        "others": others,
        "without": changelist.get_query_string(remove=own) if is_used else "",
    }


#: In the order of the page.
FILTERS: Final = (
    StateFilter,
    QueueFilter,
    KindFilter,
    CronFilter,
    ErrorFilter,
    ("inserted_at", InstantFilter),
    ("started_at", InstantFilter),
    ("finished_at", InstantFilter),
    ("ready_at", InstantFilter),
    WorkflowFilter,
    ParentFilter,
)
