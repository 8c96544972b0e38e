"""Jobs as the list asks for them, found in bounded time among millions.

An index gives any mix of state, queue and kind in the order of ids, and others the few jobs of a workflow, a
schedule or a key. Whatever else is asked is looked for job by job, in a bounded number of them at a time.
"""

from __future__ import annotations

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

from django_belay.models import Job, JobQuerySet

#: How many neighbouring jobs are looked through at a time.
REACH: Final = 100_000
#: The same for jobs that an index picks, each of which is read from a place of its own.
PICKED: Final = 10_000
#: More groups than this are no help: then they are looked for job by job.
GROUPS: Final = 2_000
#: How far the order of ids may be behind that of instants: clocks differ, a long insert has one instant.
SKEW: Final = timedelta(minutes=10)

_LAST_ID: Final = 2**63 - 1
_ALL: Final = Q()


class Group(NamedTuple):
    """What the index of the list begins with."""

    state: str
    queue: str
    kind: str


class Span(NamedTuple):
    """Ids between two others, newest first or, going up, oldest first."""

    after: int = 0
    before: int = _LAST_ID
    is_up: bool = False


@dataclass(frozen=True, slots=True)
class Look:
    """What was found in a span.

    Attributes:
        ids: In the order of the span.
        is_more: Whether there are more of them.
        end: The last id that was looked at, where not all were.
    """

    ids: Sequence[int]
    is_more: bool = False
    end: int | None = None


@dataclass(frozen=True, slots=True)
class Asked:
    """What is asked for, by what serves it.

    Attributes:
        groups: Conditions on state, queue and kind alone.
        served: The same as one for the database.
        is_few: Whether an index leads to a few jobs, whatever else is asked.
        is_scanned: Whether there are conditions that no index serves.
        since, until: Between which instants the jobs were inserted, if that is known.
    """

    groups: tuple[Callable[[Group], bool], ...] = ()
    served: Q = _ALL
    is_few: bool = False
    is_scanned: bool = False
    since: datetime | None = None
    until: datetime | None = None


class Groups:
    """The states, queues and kinds that there are together, read once; running jobs aside."""

    def __init__(self, using: str) -> None:
        self._using = using

    @cached_property
    def found(self) -> Sequence[Group]:
        """At most one more than :data:`GROUPS`; none on SQLite, whose own indexes do without."""
        if connections[self._using].vendor != "postgresql":
            return ()
        return [Group(*row) for row in _run(self._using, "list_groups", limit=GROUPS + 1)]

    @property
    def are_known(self) -> bool:
        """Whether these are all that there are; ``belay_migrate`` may have to build their index yet."""
        return 0 < len(self.found) <= GROUPS or connections[self._using].vendor != "postgresql"

    def of(self, name: str) -> set[str]:
        """The states, queues or kinds of them."""
        return {getattr(group, name) for group in self.found}


class ListedJobs(JobQuerySet):
    """Jobs of the list: a query set that knows what serves its conditions.

    What is given to :meth:`filter` and :meth:`exclude` is taken to be served by nothing.
    """

    asked = Asked()
    groups: Groups

    @classmethod
    def all_there_are(cls) -> Self:
        """Every job."""
        found = cls(Job)
        found.groups = Groups(found.db)
        return found

    def _clone(self) -> Self:
        found: Self = super()._clone()  # type: ignore[misc]
        found.asked, found.groups = self.asked, self.groups
        return found

    @property
    def is_on_postgres(self) -> bool:
        """Whether they stand in PostgreSQL, not in the journal's index."""
        return connections[self.db].vendor == "postgresql"

    @property
    def are_searched(self) -> bool:
        """Whether each job has to be looked at to find them."""
        return self.asked.is_scanned and not self.asked.is_few

    # -- asking ----------------------------------------------------------------------

    def filter(self, *args: Any, **kwargs: Any) -> Self:
        return self._scanned(super().filter(*args, **kwargs), args, kwargs)

    def exclude(self, *args: Any, **kwargs: Any) -> Self:
        return self._scanned(super().exclude(*args, **kwargs), args, kwargs)

    def _scanned(self, found: Self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Self:
        if any(args) or kwargs:
            found.asked = replace(self.asked, is_scanned=True)
        return found

    def of_groups(self, condition: Q, fits: Callable[[Group], bool]) -> Self:
        """Narrow by state, queue or kind; ``fits`` says the same as the condition."""
        found = super().filter(condition)
        groups = (*self.asked.groups, fits)
        found.asked = replace(self.asked, groups=groups, served=self.asked.served & condition)
        return found

    def few(self, condition: Q) -> Self:
        """Narrow to a few jobs that an index leads to."""
        found = super().filter(condition)
        found.asked = replace(self.asked, is_few=True)
        return found

    def inserted(self, *, since: datetime | None = None, until: datetime | None = None) -> Self:
        """Note between which instants the jobs were inserted, so as to look there alone."""
        found = self._chain()  # type: ignore[attr-defined]
        if since is not None:
            found.asked = replace(found.asked, since=max(since, found.asked.since or since))
        if until is not None:
            found.asked = replace(found.asked, until=min(until, found.asked.until or until))
        return found  # type: ignore[no-any-return]

    # -- finding ---------------------------------------------------------------------

    def look(self, span: Span, limit: int) -> Look:
        """The first jobs of a span, in a constant number of queries and bounded time."""
        span = span._replace(before=min(span.before, _LAST_ID))
        if self.asked.is_few:
            return _cut(_sorted_ids(self, span, limit + 1), limit)
        span = self._in_time(span)
        is_grouped = bool(self.asked.groups) and self.groups.are_known
        if not self.asked.is_scanned and (is_grouped or not self.asked.groups):
            return _cut(self._served_ids(span, limit + 1), limit)
        if is_grouped:
            picked = self._served_ids(span, PICKED)
            within, end = self._among(picked), picked[-1] if len(picked) == PICKED else None
        else:
            end = _first(_within(Job.objects.using(self.db), span)[REACH - 1 : REACH])
            span = span if end is None else _up_to(span, end)
            within = self
        found = _cut(list(_within(within, span)[: limit + 1]), limit)
        return found if found.is_more else replace(found, end=end)

    def _among(self, ids: list[int]) -> Self:
        """Those of many ids, given as one value: as many values they take longer to write than to find."""
        each = "SELECT unnest(%s::bigint[])" if self.is_on_postgres else "SELECT value FROM json_each(%s)"
        return self.filter(pk__in=RawSQL(each, [ids if self.is_on_postgres else json.dumps(ids)]))  # noqa: S611

    def _served_ids(self, span: Span, limit: int) -> list[int]:
        served = Job.objects.using(self.db).filter(self.asked.served)
        if not self.asked.groups or not self.is_on_postgres:
            return list(_within(served, span)[:limit])
        groups = [group for group in self.groups.found if all(fits(group) for fits in self.asked.groups)]
        rows = _run(
            self.db,
            "list_ids",
            order="ASC" if span.is_up else "DESC",
            states=[group.state for group in groups],
            queues=[group.queue for group in groups],
            kinds=[group.kind for group in groups],
            after=span.after,
            before=span.before,
            limit=limit,
        )
        running = _sorted_ids(served.filter(state="running"), span, limit)
        ids = {job_id for (job_id,) in rows} | set(running)
        return sorted(ids, reverse=not span.is_up)[:limit]

    def _in_time(self, span: Span) -> Span:
        after, before = span.after, span.before
        if self.asked.since is not None:
            after = max(after, _id_at(self.db, self.asked.since - SKEW))
        if self.asked.until is not None:
            before = min(before, _id_at(self.db, self.asked.until + SKEW) + 1)
        return span._replace(after=after, before=before)


def _cut(ids: list[int], limit: int) -> Look:
    return Look(ids[:limit], is_more=len(ids) > limit)


def _sorted_ids(few: QuerySet[Any], span: Span, limit: int) -> list[int]:
    """Ids of a few jobs; said so that PostgreSQL does not look for them through all in the order of ids."""
    order = F("pk") + 0
    found = few.filter(pk__gt=span.after, pk__lt=span.before)
    return list(found.order_by(order if span.is_up else order.desc()).values_list("pk", flat=True)[:limit])


def _within(jobs: QuerySet[Any], span: Span) -> QuerySet[Any, int]:
    found = jobs.filter(pk__gt=span.after, pk__lt=span.before)
    return found.order_by("pk" if span.is_up else "-pk").values_list("pk", flat=True)


def _up_to(span: Span, end: int) -> Span:
    return span._replace(before=end + 1) if span.is_up else span._replace(after=end - 1)


def _first(ids: QuerySet[Any, int]) -> int | None:
    return next(iter(ids), None)


def _id_at(using: str, instant: datetime) -> int:
    field = Job._meta.get_field("inserted_at")
    [(found,)] = _run(using, "find_id_at", at=field.get_db_prep_value(instant, connections[using]))
    return int(found)


def _run(using: str, name: str, *, order: str = "", **params: Any) -> list[tuple[Any, ...]]:
    with connections[using].cursor() as cursor:
        cursor.execute(_statement(name).replace("{order}", order), params)
        rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows


@cache
def _statement(name: str) -> str:
    return files(__package__).joinpath("sql", f"{name}.sql").read_text(encoding="utf-8")


def neighbours(listed: ListedJobs, job_id: int) -> dict[str, int | None]:
    """Ids of the next newer and the next older job of a list, as far as the list itself would look."""
    newer = listed.look(Span(after=job_id, is_up=True), 1).ids
    older = listed.look(Span(before=job_id), 1).ids
    return {"newer": next(iter(newer), None), "older": next(iter(older), None)}
