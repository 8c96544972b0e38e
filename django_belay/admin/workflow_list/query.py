"""Reading a page of workflows, which exist only as the ``workflow_id`` of their members."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, NamedTuple

from django.db import connections
from django.db.models import Count, Max, Min, Q, QuerySet

from django_belay._api.formatting import DisplayCount
from django_belay._api.timezones import to_utc
from django_belay.admin.job_query import load_sql, read_rows
from django_belay.contract.state import INCOMPLETE, STATES
from django_belay.explanation.states import with_display_state
from django_belay.fields import EARLIEST, LATEST
from django_belay.models import Job

#: A filter matches the workflows that have a member in one of its states. ``list_workflows.sql`` has the same.
FILTERS: Final = {"": sorted(STATES), "unfinished": sorted(INCOMPLETE), "failed": ["failed"]}
#: Maximum number of members counted per state. Only an unfinished workflow needs exact counts, for its progress.
MAX_COUNTED_UNFINISHED: Final = 100_000
MAX_COUNTED_FINISHED: Final = 1_000
#: The number of recent workflows that are tried first if the queryset has filters.
MAX_CANDIDATES: Final = 200


class Position(NamedTuple):
    """A workflow's sort key, which starts with the insertion time of its newest member that matches the filter."""

    inserted_at: datetime = LATEST
    workflow_id: str = ""


@dataclass(slots=True)
class ListedWorkflow:
    """A workflow or batch in the list.

    Attributes:
        counts: The number of members in each state that has any. ``split_ready()`` adds the display states.
        examples: The ID of one member in each stored state.
        is_on_earlier_page: Whether a member that was inserted later has already placed it in the list.
    """

    position: Position
    counts: dict[str, DisplayCount] = field(default_factory=dict)
    examples: dict[str, int] = field(default_factory=dict)
    is_on_earlier_page: bool = False

    @property
    def is_finished(self) -> bool:
        return INCOMPLETE.isdisjoint(self.examples)


class Page(NamedTuple):
    """Workflows, newest first, and the position after which the next page starts, if there is one."""

    workflows: Sequence[ListedWorkflow]
    older: Position | None


def read_page(jobs: QuerySet[Any], *, state: str, before: Position, size: int) -> Page:
    """Return the workflows of ``jobs`` that match the filter ``state``. Other jobs are not counted."""
    if not _has_indexes(jobs.db):
        found = _read_by_grouping(jobs, state, before, size + 1)
    elif jobs.query.has_filters():
        found = _read_restricted(jobs, state, before, size + 1)
    else:
        found = _read_from_indexes(jobs.db, state, before, size + 1)
    workflows = [workflow for workflow in found[:size] if workflow.counts and not workflow.is_on_earlier_page]
    return Page(workflows, found[size - 1].position if len(found) > size else None)


def split_ready(jobs: QuerySet[Any], workflows: Sequence[ListedWorkflow], now: datetime) -> None:
    """Count the ready members that are not yet due under their display states instead."""
    by_id = {one.position.workflow_id: one for one in workflows if "ready" in one.counts}
    partial = [name for name, one in by_id.items() if one.counts["ready"].has_more]
    groups = [_filter_members(jobs, [name for name in by_id if name not in partial])]
    for name in partial:  # Read no more members than were counted.
        counted = _filter_members(jobs, [name]).filter(state="ready").order_by().values("pk")
        groups.append(jobs.filter(pk__in=counted[:MAX_COUNTED_UNFINISHED]))
    for members in groups:
        delayed = with_display_state(members.filter(state="ready", ready_at__gt=now)).order_by()
        rows = delayed.values_list("workflow_id", "display_state")
        for name, state, count in rows.annotate(Count("pk", distinct=jobs.query.distinct)):
            counts, has_more = by_id[name].counts, name in partial
            if state != "ready":  # It may have become due in the meantime.
                counts["ready"] = DisplayCount(max(counts["ready"] - count, 0), has_more=has_more)
                counts[state] = DisplayCount(count, has_more=has_more)
    for name, workflow in by_id.items():
        if not workflow.counts["ready"] and name not in partial:
            del workflow.counts["ready"]


def _has_indexes(using: str) -> bool:
    [(exist,)] = read_rows(using, f"has_workflow_indexes_{connections[using].vendor}")
    return bool(exist)


def _read_from_indexes(using: str, state: str, before: Position, limit: int) -> list[ListedWorkflow]:
    column, connection = Job._meta.get_field("inserted_at"), connections[using]
    params: dict[str, Any] = {
        "state": state,
        "before": column.get_db_prep_value(before.inserted_at, connection),
        "before_id": before.workflow_id,
        "earliest": column.get_db_prep_value(EARLIEST, connection),
        "limit": limit,
        "max_unfinished": MAX_COUNTED_UNFINISHED,
        "max_finished": MAX_COUNTED_FINISHED,
    }
    rows: list[Any] = list(Job.objects.using(using).raw(load_sql("list_workflows"), params))
    workflows = {
        row.workflow_id: ListedWorkflow(Position(to_utc(row.inserted_at), row.workflow_id)) for row in rows
    }
    unfinished = {row.workflow_id for row in rows if row.state in INCOMPLETE}
    for row in rows:
        workflow = workflows[row.workflow_id]
        maximum = MAX_COUNTED_UNFINISHED if row.workflow_id in unfinished else MAX_COUNTED_FINISHED
        workflow.counts[row.state] = DisplayCount(min(row.count, maximum), has_more=row.count > maximum)
        workflow.examples[row.state] = row.pk
        workflow.is_on_earlier_page |= bool(row.is_on_earlier_page)
    return list(workflows.values())


def _read_restricted(jobs: QuerySet[Any], state: str, before: Position, limit: int) -> list[ListedWorkflow]:
    """Group the members of the next workflows, and all others only if too few of those are in ``jobs``."""
    candidates = [one.position for one in _read_from_indexes(jobs.db, state, before, MAX_CANDIDATES)]
    recent = _filter_members(jobs, [position.workflow_id for position in candidates])
    found = _read_by_grouping(recent, state, before, limit)
    if len(candidates) < MAX_CANDIDATES:
        return found
    if len(found) == limit and found[-1].position.inserted_at > candidates[-1].inserted_at:
        return found
    return _read_by_grouping(jobs, state, before, limit)


def _filter_members(jobs: QuerySet[Any], workflow_ids: list[str]) -> QuerySet[Any]:
    condition = Q(workflow_id__in=workflow_ids)
    if connections[jobs.db].vendor == "sqlite":  # It would prefer an index of the other filters.
        condition = Q(pk__in=Job.objects.filter(condition).values("pk"))
    return jobs.filter(condition)


def _read_by_grouping(jobs: QuerySet[Any], state: str, before: Position, limit: int) -> list[ListedWorkflow]:
    """Read the page from any queryset, in a time that grows with its number of members."""
    members = jobs.filter(workflow_id__gt="").order_by()
    positions = (
        members.filter(state__in=FILTERS[state])
        .values("workflow_id")
        .annotate(newest=Max("inserted_at"))
        .filter(
            Q(newest__lt=before.inserted_at)
            | Q(newest=before.inserted_at, workflow_id__lt=before.workflow_id)
        )
        .order_by("-newest", "-workflow_id")
    )
    workflows = {
        row["workflow_id"]: ListedWorkflow(Position(to_utc(row["newest"]), row["workflow_id"]))
        for row in positions[:limit]
    }
    groups = _filter_members(members, list(workflows)).values("workflow_id", "state")
    # A filter that joins another table may repeat a job.
    for group in groups.annotate(count=Count("pk", distinct=jobs.query.distinct), example=Min("pk")):
        workflow = workflows[group["workflow_id"]]
        workflow.counts[group["state"]] = DisplayCount(group["count"])
        workflow.examples[group["state"]] = group["example"]
    return list(workflows.values())
