"""When a finished job is deleted (§8.7). Both storage backends follow these rules.

``RetentionPolicy`` says when a job expires, and ``is_needed()`` whether it must be kept anyway. A backend only looks up
the facts of ``ExpiredJob``.

A job's period is the longer of the one that is stored with it and the current one. The current period comes from its
kind's ``retention`` option, or else from the setting. A job that has no stored period counts as having the setting's.
So a process with older code or settings cannot delete a job before its stored period, and a new option can lengthen the
period of existing jobs but not shorten it. Jobs with the same state, stored period and kind form a ``Group``. Both
backends index finished jobs by group, and so read only those that have expired.

For example, suppose that succeeded jobs are kept for a day and failed jobs for a week. A child succeeds on Monday, and
its parent then fails. The child expires on Tuesday, but a retry of the parent would read its result, so it is needed.
On the next Monday the parent expires, but it is still a problem. Once someone dismisses it, it is deleted, and the
child can then be deleted too.

The sweeper dismisses the expired failures of tasks, and those beyond ``MAX_PROBLEMS``. A dismissal is stored, so
``is_needed()`` needs neither the registry nor a count, and a journal's next owner reaches the same result.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple, Protocol, TypeAlias

from django_belay.contract.job import JSON, NewJob
from django_belay.contract.state import TERMINAL, State, is_terminal
from django_belay.records.reserved import CLEANUP, RETENTION_KEY

#: The most failures of one kind that are kept beyond their retention period. The newest are kept.
MAX_PROBLEMS: Final = 10_000
MAX_PERIOD_S: Final = 30 * 366 * 86_400
#: A stored period is this or a number of seconds.
FOREVER: Final = "forever"
#: The entry among the stored periods that has the ID of the job that enqueued this one.
ENQUEUER: Final = "enqueuer"
_STORED_PERIOD: Final = re.compile(f"[0-9]{{1,9}}|{FOREVER}")

#: How long the jobs in some states are kept. ``None`` means forever.
Periods: TypeAlias = Mapping[State, timedelta | None]


class Group(NamedTuple):
    """The finished jobs that have the same period. ``stored`` is a result of ``get_stored_period()``."""

    state: State
    stored: str
    kind: str


def encode_periods(periods: Periods) -> dict[str, JSON]:
    """Return the value of ``RETENTION_KEY`` for a ``retention`` option."""
    return {state: FOREVER if one is None else int(one.total_seconds()) for state, one in periods.items()}


def get_stored_period(meta: JSON, state: State) -> str:
    """Return a job's stored period as text, which is empty if it has none. ``_retention_group.sql`` repeats this."""
    text = str(_get_stored(meta).get(state)) if meta else ""
    return text if text and _STORED_PERIOD.fullmatch(text) else ""


def add_enqueuer(job: NewJob, enqueuer_id: int | None) -> NewJob:
    """Return a new job with the ID of the job that enqueues it, if it has stored periods."""
    periods = _get_stored(job.meta)
    if not periods or enqueuer_id is None:
        return job
    return replace(job, meta={**job.meta, RETENTION_KEY: {**periods, ENQUEUER: enqueuer_id}})


def get_enqueuer_id(meta: JSON) -> int | None:
    job_id = _get_stored(meta).get(ENQUEUER)
    return job_id if type(job_id) is int else None


def inherit_periods(meta: JSON, own: JSON) -> dict[str, JSON]:
    """Return what to add to the ``meta`` of a job's child or continuation, which has ``own``. Its own periods win."""
    periods = _get_stored(meta)
    inherited = {state: periods[state] for state in sorted(TERMINAL) if state in periods} if periods else {}
    merged = inherited | _get_stored(own)
    return {RETENTION_KEY: merged} if merged else {}


def _get_stored(meta: JSON) -> dict[str, JSON]:
    periods = meta.get(RETENTION_KEY) if isinstance(meta, dict) else None
    return periods if isinstance(periods, dict) else {}


def _find_longest(periods: Iterable[timedelta | None]) -> timedelta | None:
    return max(periods, key=lambda period: timedelta.max if period is None else period, default=None)


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """How long finished jobs are kept. A state that is missing or has ``None`` is kept forever.

    The journal does not record what it has pruned. The sweeper, a starting owner and an offline compaction must
    therefore use the same policy, or a restart would bring back jobs or remove others.

    Attributes:
        keeps_problems: Whether a failure that is neither dismissed nor expected outlives its period. That includes
            a job that was retried until its deadline.
        kinds: The ``retention`` option of each kind that has one. See ``Registry.add_retention()``.
    """

    periods: Periods = field(default_factory=dict)
    keeps_problems: bool = False
    kinds: Mapping[str, Periods] = field(default_factory=dict)

    def get_period(self, state: State, kind: str | None = None) -> timedelta | None:
        """Return the current period of a kind or of the setting, or ``None`` if it is unlimited.

        No job of that kind expires sooner.
        """
        own = self.kinds.get(kind.removeprefix(CLEANUP), {}) if kind else {}
        return own.get(state, self.periods.get(state)) if is_terminal(state) else None

    def get_group_period(self, group: Group) -> timedelta | None:
        """Return how long the jobs of a group are kept, or ``None`` if they never expire."""
        if group.stored == FOREVER:
            return None
        stored = timedelta(seconds=int(group.stored)) if group.stored else self.get_period(group.state)
        return _find_longest([stored, self.get_period(group.state, group.kind)])

    def list_expiring(self, only: State | None = None) -> list[State]:
        """Return the states in which some jobs can expire, or ``only`` that one, in the order of pruning.

        Succeeded jobs come last, because some are only needed by a failed or cancelled job that has expired too.
        """
        states: tuple[State, ...] = ("failed", "cancelled", "succeeded")
        return [one for one in states if only in (None, one) and self.get_shortest_period(one) is not None]

    def get_shortest_period(self, state: State) -> timedelta | None:
        """Return how long every job in a state is kept at least, or ``None`` if none expires."""
        periods = (self.get_period(state, kind) for kind in (None, *self.kinds))
        return min((period for period in periods if period is not None), default=None)

    def get_longest_period(self) -> timedelta | None:
        """Return the longest current period, or ``None`` if one of them is unlimited or the setting has none."""
        everything = (self.periods, *self.kinds.values()) if self.periods else ()
        return _find_longest(period for periods in everything for period in periods.values())

    def find_cutoffs(self, groups: Iterable[Group], now: datetime) -> dict[str, datetime]:
        """Return, for each kind, the finish time up to which the jobs in all of its groups have expired."""
        periods: dict[str, list[timedelta | None]] = {}
        for group in groups:
            periods.setdefault(group.kind, []).append(self.get_group_period(group))
        longest = {kind: _find_longest(own) for kind, own in periods.items()}
        return {kind: now - period for kind, period in longest.items() if period is not None}


class ExpiredJob(Protocol):
    """The facts about a job that is past its retention period. A backend may look each one up on demand.

    A *problem* is a job that the policy's ``keeps_problems`` applies to.
    """

    @property
    def state(self) -> State: ...

    @property
    def finished_at(self) -> datetime: ...

    @property
    def is_problem(self) -> bool: ...

    @property
    def has_cleanup(self) -> bool:
        """Whether any of its aborts has a cleanup job, or one is still to be enqueued."""

    @property
    def is_failed_cleanup(self) -> bool:
        """Whether it is a cleanup job that has failed or was cancelled, and is still owed or has a fork waiting for it.

        It is not owed once it is dismissed, or its job has been retried and has succeeded, or is gone.
        """

    @property
    def is_undone_parent(self) -> bool:
        """Whether its compensations have started, and one of its children has not succeeded."""

    @property
    def has_continued(self) -> bool:
        """Whether it ended with ``continue_as_new()``, and so is an earlier link of a longer job."""

    @property
    def is_first_of_several_links(self) -> bool: ...

    @property
    def has_unfinished_parent(self) -> bool: ...

    @property
    def has_retriable_parent(self) -> bool:
        """Whether its parent has failed or been cancelled."""

    @property
    def has_undone_parent(self) -> bool:
        """Whether its parent's compensations have started, and the parent is not a problem."""

    @property
    def has_open_enqueuer(self) -> bool:
        """Whether its stored periods name the job that enqueued it, and that job exists and has not succeeded."""

    @property
    def is_handler_due(self) -> bool:
        """Whether a signal says that a sweeper may still enqueue its ``on_failure`` job. See ``endings/on_failure.py``.

        That is its mark in ``OVERDUE_SCOPE``, or its record in ``ON_FAILURE_SCOPE`` by a sweeper without its kind.
        """

    @property
    def has_unfinished_handler(self) -> bool: ...

    @property
    def has_retriable_handler(self) -> bool:
        """Whether one of its ``on_failure`` jobs has failed or been cancelled."""

    @property
    def has_unfinished_workflow(self) -> bool: ...

    @property
    def has_retriable_workflow(self) -> bool:
        """Whether a member of its workflow has failed or been cancelled."""

    @property
    def has_problem_in_workflow(self) -> bool: ...

    @property
    def has_shared_budget(self) -> bool:
        """Whether its descendants are charged to a shared budget. It may be false if none is unfinished."""

    @property
    def has_unfinished_descendants(self) -> bool: ...

    @property
    def window_ends_at(self) -> datetime | None:
        """The end of its unique key's window, if it has one."""


def is_needed(job: ExpiredJob, policy: RetentionPolicy, *, now: datetime) -> bool:
    """Return whether a job must be kept although it is past its retention period."""
    if job.is_problem:
        return True

    # The cleanup job reads the job's steps.
    if job.has_cleanup:
        return True

    # Nothing else records that work remains to be undone. A fork must see the dismissal before it can start.
    if job.is_failed_cleanup:
        return True

    # A group action reads the job to tell that its children belong to something that was undone.
    if job.is_undone_parent:
        return True

    if job.has_continued:
        # The first link leads from the job's original ID to its last link. The parent reads only the last one.
        if job.is_first_of_several_links:
            return True
    elif _is_needed_by_parent(job):
        return True
    if _is_needed_by_workflow(job) or _is_needed_by_handler(job):
        return True

    # Its enqueuer may read its result, and finds it by its key after a crash. A short option must not prevent that.
    period = policy.get_period(job.state)
    if (period is None or job.finished_at > now - period) and job.has_open_enqueuer:
        return True

    # Deleting the job would free its unique key early.
    window_ends_at = job.window_ends_at
    if window_ends_at is not None and window_ends_at > now:
        return True

    # Descendants are charged through a job with a shared budget, and cancelled through a link. This comes last
    # because it walks a tree. find_prunable.sql repeats the first condition, to skip the lookup for other jobs.
    leads_to_descendants = job.has_continued or job.has_shared_budget
    return leads_to_descendants and job.has_unfinished_descendants


def _is_needed_by_parent(job: ExpiredJob) -> bool:
    """A retried parent reads the outcomes of its children, and may run those that did not succeed again."""
    if job.has_unfinished_parent:
        return True
    # An undone parent is kept for such children, so they must go first.
    return job.has_retriable_parent and (job.state == "succeeded" or not job.has_undone_parent)


def _is_needed_by_handler(job: ExpiredJob) -> bool:
    """An ``on_failure`` job gets only the job's ID, and reads the rest. It need not be retried once the job succeeds."""
    if job.has_unfinished_handler:
        return True
    return job.state != "succeeded" and (job.is_handler_due or job.has_retriable_handler)


def _is_needed_by_workflow(job: ExpiredJob) -> bool:
    """A retried member reads the results of others, and releases those that its failure cancelled."""
    if job.has_unfinished_workflow:
        return True
    # Members that did not succeed must not keep each other forever.
    return job.has_retriable_workflow if job.state == "succeeded" else job.has_problem_in_workflow
