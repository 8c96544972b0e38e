"""When a finished job is deleted (§8.7). Both storage backends follow these rules.

``RetentionPolicy`` says when a job expires, and ``is_needed()`` whether it must be kept anyway. A backend only looks up
the facts of ``ExpiredJob``.

For example, suppose that succeeded jobs are kept for a day and failed jobs for a week. A child succeeds on Monday, and
its parent then fails. The child expires on Tuesday, but a retry of the parent would read its result, so it is needed.
On the next Monday the parent expires, but it is still a problem. Once someone dismisses it, it is deleted, and the
child can then be deleted too.

The sweeper dismisses the expired failures of tasks, and those beyond ``MAX_PROBLEMS``. A dismissal is stored, so
``is_needed()`` needs neither the registry nor a count, and a journal's next owner reaches the same result.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, Protocol

from django_belay.contract.state import State, is_terminal

#: The most failures of one kind that are kept beyond their retention period. The newest are kept.
MAX_PROBLEMS: Final = 10_000


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """How long finished jobs are kept. A state that is missing or has ``None`` is kept forever.

    The journal does not record what it has pruned. The sweeper, a starting owner and an offline compaction must
    therefore use the same policy, or a restart would bring back jobs or remove others.

    Attributes:
        keeps_problems: Whether a failed job that is neither dismissed nor expected outlives its period.
    """

    periods: Mapping[State, timedelta | None] = field(default_factory=dict)
    keeps_problems: bool = False

    def get_period(self, state: State) -> timedelta | None:
        """Return how long the jobs in a state are kept, or ``None`` if they never expire."""
        return self.periods.get(state) if is_terminal(state) else None

    def list_expiring(self, only: State | None = None) -> list[tuple[State, timedelta]]:
        """Return the states whose jobs expire, or ``only`` that one, with their periods, in the order of pruning.

        Succeeded jobs come last, because some are only needed by a failed or cancelled job that has expired too.
        """
        periods = ((state, self.get_period(state)) for state in self.periods if only in (None, state))
        expiring = [(state, period) for state, period in periods if period is not None]
        return sorted(expiring, key=lambda item: item[0] == "succeeded")

    def get_longest_period(self) -> timedelta | None:
        """Return the longest of the periods, or ``None`` if one of them is unlimited or there are none."""
        if None in self.periods.values():
            return None
        return max((period for _, period in self.list_expiring()), default=None)


class ExpiredJob(Protocol):
    """The facts about a job that is past its retention period. A backend may look each one up on demand.

    A *problem* is a job that the policy's ``keeps_problems`` applies to.
    """

    @property
    def state(self) -> State: ...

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


def is_needed(job: ExpiredJob, *, now: datetime) -> bool:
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
    if _is_needed_by_workflow(job):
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


def _is_needed_by_workflow(job: ExpiredJob) -> bool:
    """A retried member reads the results of others, and releases those that its failure cancelled."""
    if job.has_unfinished_workflow:
        return True
    # Members that did not succeed must not keep each other forever.
    return job.has_retriable_workflow if job.state == "succeeded" else job.has_problem_in_workflow
