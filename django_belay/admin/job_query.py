"""Job queries that run in bounded time on tables with millions of rows.

One index returns jobs in ID order for any combination of state, queue and kind. Others find the jobs of a
workflow, schedule, unique key or tag. All other filters require a scan, which covers a limited number of rows.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cache, cached_property
from importlib.resources import files
from typing import Any, Final, NamedTuple, Self

from django.db import connections
from django.db.models import F, Q, QuerySet
from django.db.models.expressions import RawSQL

from django_belay._compat.django import CopyOnChainMixin
from django_belay.models import UNRESOLVED, UNRESOLVED_PARTS, Job, JobQuerySet, retrying_condition
from django_belay.queries.retrying import MayRetry, MayRetryStep
from django_belay.queries.tags import choose_rarest, list_tagged, match_tags
from django_belay.records.tags import TagDigests

#: Maximum number of consecutive jobs examined by one scan.
SCAN_LIMIT: Final = 100_000
#: The scan limit for jobs preselected by an index, which is lower because each needs a random read.
INDEXED_SCAN_LIMIT: Final = 10_000
#: With more groups than this, filters on state, queue and kind fall back to scanning.
MAX_GROUPS: Final = 2_000
#: Allowed mismatch between ID order and ``inserted_at`` order, caused by clock skew and long inserts.
MAX_SKEW: Final = timedelta(minutes=10)

_LAST_ID: Final = 2**63 - 1
_ALL: Final = Q()


class Group(NamedTuple):
    """A combination of state, queue and kind, the leading columns of the changelist's index."""

    state: str
    queue: str
    kind: str


class IdRange(NamedTuple):
    """A range of job IDs with exclusive bounds, and the direction in which to scan it."""

    after: int = 0
    before: int = _LAST_ID
    ascending: bool = False


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The matching jobs in an ID range.

    Attributes:
        ids: The job IDs, in scan order.
        has_more: Whether more jobs matched than were requested.
        end: The last ID examined, if the scan limit was reached.
    """

    ids: Sequence[int]
    has_more: bool = False
    end: int | None = None


@dataclass(frozen=True, slots=True)
class QueryPlan:
    """The filters of a queryset, classified by the index that can serve them.

    Attributes:
        groups: Predicates on state, queue and kind.
        group_filter: The same predicates as a ``Q`` object.
        has_retrying: Whether retrying jobs match although their groups do not. They have their own indexes.
        has_unresolved: The same for unresolved failures.
        expired_waits: The condition for waits past their deadline, if they match too. They also have an index.
        is_selective: Whether an index narrows the result to a few jobs, regardless of other filters.
        is_by_identifier: Whether a search matched an identifier, so that no text was searched.
        tags: The tags that were searched for.
        tag: The name and the digests of a tag whose index lists the candidates.
        has_unindexed: Whether any filter has no index.
        since, until: Bounds on ``inserted_at``, if known.
    """

    groups: tuple[Callable[[Group], bool], ...] = ()
    group_filter: Q = _ALL
    has_retrying: bool = False
    has_unresolved: bool = False
    expired_waits: Q | None = None
    is_selective: bool = False
    is_by_identifier: bool = False
    tags: TagDigests | None = None
    tag: tuple[str, Sequence[str]] | None = None
    has_unindexed: bool = False
    since: datetime | None = None
    until: datetime | None = None


class Groups:
    """The distinct (state, queue, kind) combinations of non-running jobs, loaded on first use."""

    def __init__(self, using: str) -> None:
        self._using = using

    @cached_property
    def rows(self) -> Sequence[Group]:
        """Up to ``MAX_GROUPS + 1`` groups. Empty on SQLite, where queries do not need them."""
        if connections[self._using].vendor != "postgresql":
            return ()
        return [Group(*row) for row in read_rows(self._using, "list_groups", limit=MAX_GROUPS + 1)]

    @property
    def is_complete(self) -> bool:
        """Whether the list is usable: it is within the limit, and ``belay_migrate`` has built the index."""
        return 0 < len(self.rows) <= MAX_GROUPS or connections[self._using].vendor != "postgresql"

    def distinct(self, name: str) -> set[str]:
        """Return the distinct values of ``"state"``, ``"queue"`` or ``"kind"``."""
        return {getattr(group, name) for group in self.rows}

    def list_queues(self) -> set[str]:
        """Return the queues that have jobs, on either backend."""
        if connections[self._using].vendor == "postgresql":
            return self.distinct("queue")
        return {name for (name,) in read_rows(self._using, "list_queues_sqlite", limit=MAX_GROUPS)}


class JobListQuerySet(CopyOnChainMixin, JobQuerySet):
    """A job queryset that tracks which of its filters can use an index.

    Conditions passed to :meth:`filter` and :meth:`exclude` are assumed to be unindexed.
    """

    plan = QueryPlan()
    groups: Groups
    copied_attributes = ("plan", "groups")

    @classmethod
    def all_jobs(cls) -> Self:
        queryset = cls(Job)
        queryset.groups = Groups(queryset.db)
        return queryset

    @property
    def is_on_postgres(self) -> bool:
        """Whether the query runs on PostgreSQL rather than on the journal's SQLite index."""
        return connections[self.db].vendor == "postgresql"

    @property
    def requires_scan(self) -> bool:
        """Whether finding the matches requires examining jobs one by one."""
        return self.plan.has_unindexed and not self.plan.is_selective

    def filter(self, *args: Any, **kwargs: Any) -> Self:
        return self._mark_unindexed(super().filter(*args, **kwargs), args, kwargs)

    def exclude(self, *args: Any, **kwargs: Any) -> Self:
        return self._mark_unindexed(super().exclude(*args, **kwargs), args, kwargs)

    def _mark_unindexed(self, queryset: Self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Self:
        if any(args) or kwargs:
            queryset.plan = replace(self.plan, has_unindexed=True)
        return queryset

    def filter_groups(self, condition: Q, predicate: Callable[[Group], bool]) -> Self:
        """Filter by state, queue or kind. ``predicate`` must be equivalent to ``condition``."""
        queryset = super().filter(condition)
        groups = (*self.plan.groups, predicate)
        queryset.plan = replace(self.plan, groups=groups, group_filter=self.plan.group_filter & condition)
        return queryset

    def _retrying_condition(self) -> Q:
        # On PostgreSQL, _indexed_ids() finds the candidates.
        return retrying_condition() if self.is_on_postgres else Q(MayRetry("pk")) & retrying_condition()

    def filter_retrying(self, *, or_states: Sequence[str] = ()) -> Self:
        """Filter by retrying jobs, and jobs in any of ``or_states``."""
        condition = self._retrying_condition() | Q(state__in=or_states)
        queryset = self.filter_groups(condition, lambda group: group.state in or_states)
        queryset.plan = replace(queryset.plan, has_retrying=True)
        return queryset

    def filter_unresolved(self, *, or_retrying: bool = False) -> Self:
        """Filter by unresolved failures, and optionally by retrying jobs."""
        condition = UNRESOLVED | self._retrying_condition() if or_retrying else UNRESOLVED
        queryset = self.filter_groups(condition, lambda group: False)
        queryset.plan = replace(queryset.plan, has_unresolved=True, has_retrying=or_retrying)
        return queryset

    def filter_due(self, now: datetime) -> Self:
        """Filter by jobs that a worker can claim: ready jobs that are due, and waits past their deadline."""
        expired = Q(state="awaiting", ready_at__lte=now)
        # The list of states lets SQLite use an index.
        condition = Q(Q(state="ready") | expired, state__in=["ready", "awaiting"])
        queryset = self.filter_groups(condition, lambda group: group.state == "ready")
        queryset.plan = replace(queryset.plan, expired_waits=expired)
        return queryset.filter(Q(ready_at__isnull=True) | Q(ready_at__lte=now))

    def filter_selective(self, condition: Q) -> Self:
        """Filter by an indexed condition that matches few jobs."""
        queryset = super().filter(condition)
        queryset.plan = replace(self.plan, is_selective=True)
        return queryset

    def filter_tags(self, tags: TagDigests) -> Self:
        queryset = super().filter(match_tags(tags))
        queryset.plan = replace(self.plan, tags=tags, tag=choose_rarest(self.db, tags))
        return queryset

    def with_insertion_bounds(self, *, since: datetime | None = None, until: datetime | None = None) -> Self:
        """Record bounds on ``inserted_at`` that narrow the ID range to scan. This does not add a filter."""
        queryset = self.all()
        if since is not None:
            queryset.plan = replace(queryset.plan, since=max(since, queryset.plan.since or since))
        if until is not None:
            queryset.plan = replace(queryset.plan, until=min(until, queryset.plan.until or until))
        return queryset

    def scan(self, id_range: IdRange, limit: int, *, examine: int | None = None) -> ScanResult:
        """Return up to ``limit`` matching IDs in the range, in bounded time and a fixed number of queries.

        ``examine`` replaces ``INDEXED_SCAN_LIMIT``.
        """
        id_range = id_range._replace(before=min(id_range.before, _LAST_ID))
        if self.plan.is_selective:
            return _to_result(_sorted_ids(self, id_range, limit + 1), limit)
        id_range = self._narrow_by_time(id_range)
        if self.plan.tag:
            return self._scan_tag(self.plan.tag, id_range, limit, examine or INDEXED_SCAN_LIMIT)
        is_grouped = bool(self.plan.groups) and self.groups.is_complete
        if not self.plan.has_unindexed and (is_grouped or not self.plan.groups):
            return _to_result(self._indexed_ids(id_range, limit + 1), limit)
        if is_grouped:
            examine = examine or INDEXED_SCAN_LIMIT
            candidates = self._indexed_ids(id_range, examine)
            within, end = self._filter_ids(candidates), candidates[-1] if len(candidates) == examine else None
        else:
            end = next(
                iter(_ids_in_range(Job.objects.using(self.db), id_range)[SCAN_LIMIT - 1 : SCAN_LIMIT]), None
            )
            id_range = id_range if end is None else _up_to(id_range, end)
            within = self
        result = _to_result(list(_ids_in_range(within, id_range)[: limit + 1]), limit)
        return result if result.has_more else replace(result, end=end)

    def _scan_tag(
        self, tag: tuple[str, Sequence[str]], id_range: IdRange, limit: int, examine: int
    ) -> ScanResult:
        """Check a tag's first jobs. If other filters leave too few of them, check up to ``examine``."""
        for size in (limit + 1, max(examine, limit + 1)):
            candidates = list_tagged(self.db, *tag, **id_range._asdict(), limit=size)
            result = _to_result(_sorted_ids(self._filter_ids(candidates), id_range, limit + 1), limit)
            if result.has_more or len(candidates) < size:
                return result
        return replace(result, end=candidates[-1])

    def adjacent_ids(self, job_id: int) -> dict[str, int | None]:
        """Return the IDs of the next newer and next older matching jobs, within the scan limit."""
        newer = self.scan(IdRange(after=job_id, ascending=True), 1).ids
        older = self.scan(IdRange(before=job_id), 1).ids
        return {"newer": next(iter(newer), None), "older": next(iter(older), None)}

    def _filter_ids(self, ids: list[int]) -> Self:
        """Filter by IDs passed as one parameter. Binding each separately takes longer than the query."""
        sql = "SELECT unnest(%s::bigint[])" if self.is_on_postgres else "SELECT value FROM json_each(%s)"
        return self.filter(pk__in=RawSQL(sql, [ids if self.is_on_postgres else json.dumps(ids)]))  # noqa: S611

    def _indexed_ids(self, id_range: IdRange, limit: int) -> list[int]:
        jobs = Job.objects.using(self.db).filter(self.plan.group_filter)
        if not self.plan.groups or not self.is_on_postgres:
            return list(_ids_in_range(jobs, id_range)[:limit])
        groups = [
            group for group in self.groups.rows if all(predicate(group) for predicate in self.plan.groups)
        ]
        rows = read_rows(
            self.db,
            "list_ids",
            order="ASC" if id_range.ascending else "DESC",
            states=[group.state for group in groups],
            queues=[group.queue for group in groups],
            kinds=[group.kind for group in groups],
            after=id_range.after,
            before=id_range.before,
            limit=limit,
        )
        running = _sorted_ids(jobs.filter(state="running"), id_range, limit)
        ids = {job_id for (job_id,) in rows} | set(running)
        for part in UNRESOLVED_PARTS if self.plan.has_unresolved else ():
            ids.update(_sorted_ids(jobs.filter(part), id_range, limit))
        if self.plan.expired_waits:  # Their index starts with the queue.
            waits = jobs.filter(self.plan.expired_waits, queue__in=self.groups.distinct("queue"))
            ids.update(_sorted_ids(waits, id_range, limit))
        if self.plan.has_retrying:
            if len(ids) >= limit:  # Later jobs would be cut off anyway.
                id_range = _up_to(id_range, sorted(ids, reverse=not id_range.ascending)[limit - 1])
            ids.update(_ids_in_range(jobs.filter(state="ready", attempt__gt=0), id_range)[:limit])
            ids.update(_ids_in_range(jobs.filter(MayRetryStep("pk")), id_range)[:limit])
        return sorted(ids, reverse=not id_range.ascending)[:limit]

    def _narrow_by_time(self, id_range: IdRange) -> IdRange:
        after, before = id_range.after, id_range.before
        if self.plan.since is not None:
            after = max(after, _id_at(self.db, self.plan.since - MAX_SKEW))
        if self.plan.until is not None:
            before = min(before, _id_at(self.db, self.plan.until + MAX_SKEW) + 1)
        return id_range._replace(after=after, before=before)


def _to_result(ids: list[int], limit: int) -> ScanResult:
    return ScanResult(ids[:limit], has_more=len(ids) > limit)


def _sorted_ids(jobs: QuerySet[Any], id_range: IdRange, limit: int) -> list[int]:
    """Return the IDs of a small queryset in scan order."""
    order = F("pk") + 0  # Prevents PostgreSQL from walking the whole primary key index.
    queryset = jobs.filter(pk__gt=id_range.after, pk__lt=id_range.before)
    return list(
        queryset.order_by(order if id_range.ascending else order.desc()).values_list("pk", flat=True)[:limit]
    )


def _ids_in_range(jobs: QuerySet[Any], id_range: IdRange) -> QuerySet[Any, int]:
    queryset = jobs.filter(pk__gt=id_range.after, pk__lt=id_range.before)
    return queryset.order_by("pk" if id_range.ascending else "-pk").values_list("pk", flat=True)


def _up_to(id_range: IdRange, end: int) -> IdRange:
    return id_range._replace(before=end + 1) if id_range.ascending else id_range._replace(after=end - 1)


def _id_at(using: str, timestamp: datetime) -> int:
    field = Job._meta.get_field("inserted_at")
    [(job_id,)] = read_rows(using, "find_id_at", at=field.get_db_prep_value(timestamp, connections[using]))
    return int(job_id)


def read_rows(using: str, name: str, *, order: str = "", **params: Any) -> list[tuple[Any, ...]]:
    with connections[using].cursor() as cursor:
        cursor.execute(load_sql(name).replace("{order}", order), params)
        rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows


@cache
def load_sql(name: str) -> str:
    return files(__package__).joinpath("sql", f"{name}.sql").read_text(encoding="utf-8")
