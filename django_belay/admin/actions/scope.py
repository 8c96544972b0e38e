"""Selecting and counting the jobs that an action applies to."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from django.db.models import Count, Q

from django_belay import conf
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.contract.state import STATES
from django_belay.models import Job

from .definitions import Action
from .runs import ActionRun

#: Counting stops at these numbers of jobs to change and jobs to skip.
MAX_COUNTED: Final = 100_000
MAX_COUNTED_SKIPS: Final = 10_000
#: The same for failure groups, whose errors must be read. The action also applies to the uncounted jobs.
MAX_COUNTED_IN_GROUPS: Final = 2_000
#: Time limit for each count, which matters for unindexed filters.
COUNT_TIMEOUT_S: Final = 1.0
#: An action without a plan pins up to this many jobs by ID, so jobs that match the query later are not affected.
MAX_PINNED_IDS: Final = 1_000
#: Number of jobs counted per query.
BATCH_SIZE: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class StateCounts:
    """Job counts by state, which may be partial.

    Attributes:
        by_state: The counts, in the order of ``STATES``.
        newest: The IDs of the newest counted jobs, in descending order.
        has_more: Whether counting stopped early.
        oldest: The ID at which counting stopped.
    """

    by_state: Mapping[str, int]
    newest: Sequence[int]
    has_more: bool
    oldest: int

    @property
    def total(self) -> int:
        return sum(self.by_state.values())


def create_run(action: Action, *, ids: list[int] | None, query: str | None, back: str = "") -> ActionRun:
    """Create a run that is limited to the jobs that exist now."""
    newest = Job.objects.order_by("-pk").values_list("pk", flat=True).first()
    return ActionRun(
        action=action.name,
        ids=ids,
        query=query,
        back=back,
        max_id=newest or 0,
        requested_at=conf.clock().now().isoformat(),
    )


def select_by_ids(ids: Iterable[int]) -> JobListQuerySet:
    return JobListQuerySet.all_jobs().filter_selective(Q(pk__in=list(ids)))


def to_change(action: Action, jobs: JobListQuerySet) -> JobListQuerySet:
    """Return the jobs that the action applies to."""
    states = action.effects.keys()
    for state, get_condition in action.conditions.items():
        if _may_include(jobs, state):
            jobs = jobs.filter(~Q(state=state) | get_condition())
    return jobs.filter_groups(Q(state__in=sorted(states)), lambda group: group.state in states)


def to_skip(action: Action, jobs: JobListQuerySet) -> JobListQuerySet:
    """Return the jobs that the action skips, including those in states known only to other SDKs."""
    states = set(action.effects)
    for state, get_condition in action.conditions.items():
        if _may_include(jobs, state):
            states.remove(state)
            jobs = jobs.exclude(Q(state=state) & get_condition())
    return jobs.filter_groups(~Q(state__in=sorted(states)), lambda group: group.state not in states)


def _may_include(jobs: JobListQuerySet, state: str) -> bool:
    """Return false if an index shows that no job has this state. A needless condition would cause a scan."""
    if jobs.plan.has_unindexed or jobs.plan.is_selective:
        return True
    result = jobs.filter_groups(Q(state=state), lambda group: group.state == state).scan(IdRange(), 1)
    return bool(result.ids) or result.end is not None


def count_by_state(jobs: JobListQuerySet, run: ActionRun, *, limit: int) -> StateCounts:
    """Count jobs by state, newest first, stopping at ``limit`` jobs or after ``COUNT_TIMEOUT_S``."""
    deadline = time.monotonic() + COUNT_TIMEOUT_S
    counts: Counter[str] = Counter()
    newest: Sequence[int] = ()
    before, has_more = run.max_id + 1, True
    while has_more and counts.total() < limit and time.monotonic() < deadline:
        # Most candidates for a large failure group belong to it, so a short first scan is often enough.
        examine = limit if run.groups and before > run.max_id else None
        result = jobs.scan(IdRange(before=before), min(BATCH_SIZE, limit), examine=examine)
        newest = [*newest, *result.ids[: BATCH_SIZE - len(newest)]]
        rows = Job.objects.filter(pk__in=result.ids).order_by().values_list("state")
        counts.update(dict(rows.annotate(Count("pk"))))
        has_more = result.has_more or result.end is not None
        before = result.ids[-1] if result.has_more else result.end or before
    order = [*STATES, *sorted(counts.keys() - set(STATES))]
    return StateCounts(
        by_state={state: counts[state] for state in order if state in counts},
        newest=newest,
        has_more=has_more,
        oldest=before,
    )
