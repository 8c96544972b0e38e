"""Which jobs an action is for, and how they stand before it."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from django.db.models import Count, Q

from django_belay.admin.formatting import current
from django_belay.admin.job_query import ListedJobs, Span
from django_belay.contract.state import STATES
from django_belay.models import Job

from .definitions import Action
from .progress import Run

#: How far the jobs that will be changed are counted, and those that will be skipped.
COUNTED: Final = 100_000
SKIPPED: Final = 10_000
#: How long either is counted, where no index helps.
COUNTING_S: Final = 1.0
#: So many jobs are meant by their ids, whatever their query finds later.
MEANT: Final = 1_000
#: Jobs that are counted together.
BATCH: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """Jobs by state, as far as they were counted.

    Attributes:
        by_state: In the order in which states are named everywhere.
        newest: Some of their ids, newest first.
        is_more: Whether there may be more of them.
        oldest: Down to which id they were counted.
    """

    by_state: Mapping[str, int]
    newest: Sequence[int]
    is_more: bool
    oldest: int

    @property
    def total(self) -> int:
        """All of them."""
        return sum(self.by_state.values())


def begin(action: Action, *, ids: list[int] | None, query: str | None) -> Run:
    """A run for the jobs as they are now."""
    newest = Job.objects.order_by("-pk").values_list("pk", flat=True).first()
    return Run(action=action.name, ids=ids, query=query, newest=newest or 0, asked_at=current().isoformat())


def chosen(ids: Iterable[int]) -> ListedJobs:
    """Jobs that were chosen one by one."""
    return ListedJobs.all_there_are().few(Q(pk__in=list(ids)))


def in_states(jobs: ListedJobs, states: Collection[str]) -> ListedJobs:
    """Those in one of these states."""
    return jobs.of_groups(Q(state__in=sorted(states)), lambda group: group.state in states)


def to_change(action: Action, jobs: ListedJobs) -> ListedJobs:
    """Those that the action can change."""
    return in_states(jobs, action.effects.keys())


def to_skip(action: Action, jobs: ListedJobs) -> ListedJobs:
    """Those that it leaves alone, in states of other SDKs, too."""
    states = action.effects.keys()
    return jobs.of_groups(~Q(state__in=sorted(states)), lambda group: group.state not in states)


def count(jobs: ListedJobs, run: Run, *, most: int) -> Standing:
    """How jobs stand, newest first, up to so many of them and for a bounded time."""
    until = time.monotonic() + COUNTING_S
    found: Counter[str] = Counter()
    newest: Sequence[int] = ()
    before, is_more = run.newest + 1, True
    while is_more and found.total() < most and time.monotonic() < until:
        look = jobs.look(Span(before=before), min(BATCH, most))
        newest = [*newest, *look.ids[: BATCH - len(newest)]]
        rows = Job.objects.filter(pk__in=look.ids).order_by().values_list("state").annotate(Count("pk"))
        found.update(dict(rows) if look.ids else {})
        is_more = look.is_more or look.end is not None
        before = look.ids[-1] if look.is_more else look.end or before
    order = [*STATES, *sorted(found.keys() - set(STATES))]
    return Standing(
        by_state={state: found[state] for state in order if state in found},
        newest=newest,
        is_more=is_more,
        oldest=before,
    )
