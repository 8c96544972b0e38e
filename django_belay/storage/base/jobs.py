"""Insert and query jobs."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.state import State
from django_belay.storage.base.declarations import local, read, write


@dataclass(slots=True, unsafe_hash=True)  # Read-only, but frozen=True would slow down every enqueue.
class Inserted:
    """The result of inserting one job.

    If ``duplicate`` is true, the ID and state belong to the job that already holds the unique key or cron
    slot. Only the client sets ``duplicate`` to ``None``, while an insert is deferred until commit.
    """

    job_id: int
    state: State
    duplicate: bool | None = False


@dataclass(slots=True, kw_only=True, frozen=True)
class JobFilter:
    """Criteria that select jobs for a listing or bulk operation.

    A job must match every attribute that is not ``None``.

    Attributes:
        ids: Match jobs with any of these IDs.
        states: Match jobs in any of these states.
        queue: Match jobs in this queue.
        kind: Match jobs of this kind.
        workflow_id: Match the members of this workflow.
        parent_id: Match the direct children of this job.
        since: Match jobs enqueued at or after this time.
        before_id: Match jobs with a lower ID. Pass the last ID of a page to get the next page.
        tag_digests: Match jobs that have one of these digests for each name. ``bulk.where(tags=...)`` sets it.
        lacks_tags: Match jobs that were stored without one of these names of tags, and are not erased.
        tag_key_ids: ``lacks_tags`` also matches the jobs whose digest has a key other than these.
        schema: Match the jobs of this tenant of django-tenants. In a tenant's schema, it is always that one.
    """

    ids: Collection[int] | None = None
    states: Collection[State] | None = None
    queue: str | None = None
    kind: str | None = None
    workflow_id: str | None = None
    parent_id: int | None = None
    since: datetime | None = None
    before_id: int | None = None
    tag_digests: Mapping[str, Sequence[str]] | None = None
    lacks_tags: Sequence[str] | None = None
    tag_key_ids: Sequence[str] | None = None
    schema: str | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class ChildOutcome:
    """The state, encoded result and errors of a child job (§8.4).

    ``errors`` is empty if the job succeeded, even if earlier attempts failed.
    """

    job_id: int
    kind: str
    state: State
    attempt: int
    max_attempts: int
    result: bytes | None
    errors: JSON


@dataclass(slots=True, kw_only=True, frozen=True)
class MemberState:
    """The state of a workflow member. A member created by another SDK may have no name."""

    job_id: int
    name: str | None
    state: State


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueStats:
    """Job counts for one queue.

    Attributes:
        queue: The queue name.
        ready: The number of jobs that are due now, including those whose wait has passed its deadline.
        scheduled: The number of ready jobs that are due in the future.
        running: The number of running jobs.
        awaiting: The number of other jobs that are waiting for a signal or for child jobs.
        held: The number of workflow members, debounced jobs and serial jobs that are waiting for other jobs.
        paused: The number of frozen jobs.
        failed: The number of failed jobs that have not been pruned.
        oldest_ready_at: When the job that has waited longest became due or was unfrozen, or ``None`` if no job is due.
        stopped_at: The limit at which counting stopped, or ``None`` if all counts are exact. A count equal
            to this limit is a lower bound.
    """

    queue: str
    ready: int = 0
    scheduled: int = 0
    running: int = 0
    awaiting: int = 0
    held: int = 0
    paused: int = 0
    failed: int = 0
    oldest_ready_at: datetime | None = None
    stopped_at: int | None = None


class JobStorage(Protocol):
    @local
    def insert_jobs(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        """Insert all jobs or none, notify their queues and return the results in input order (§5).

        Join the caller's transaction if one is open. If an insert of child jobs fails, some may remain (§8.4).

        Raises:
            Conflict: A job was neither inserted nor identified as a duplicate.
        """

    @read()
    def find_turn_holder(self, job_id: int) -> int | None:
        """Return the ID of the job that has the turn in a serial job's line, or that gets it next."""

    @read()
    def find_predecessor(self, job_id: int) -> int | None:
        """Return the ID of a job that keeps a held job from its unique key. One that needs a person comes first."""

    @read()
    def get_job(self, job_id: int) -> Job:
        """Return a job, or raise ``JobNotFound``."""

    @local
    def list_jobs(self, jobs: JobFilter, *, limit: int) -> list[Job]:
        """Return the matching jobs, newest first."""

    @write(repeatable=True)
    def set_tags(self, tags: Sequence[tuple[int, JSON]], *, now: datetime) -> int:
        """Replace the tags of the jobs with these IDs, and return how many of them could store them."""

    @read()
    def find_by_unique_key(self, key: str) -> Job | None:
        """Return the job that holds this unique key, or the newest if jobs of both unique modes do."""

    @read()
    def list_earlier_holders(self, key: str) -> list[int]:
        """Return the IDs of the failed and cancelled jobs among the last ones that have started with a unique key."""

    @read()
    def find_held_keys(self, keys: Sequence[str]) -> list[str]:
        """Return those of the unique keys and names of serial lines that a job holds, or that are kept for one."""

    @read()
    def list_key_holders(self, keys: Sequence[str], names: Sequence[str]) -> list[tuple[str, JSON]]:
        """Pair unique keys and names of serial lines with the named items in the ``meta`` of each job that has one.

        Unlike ``find_held_keys()``, this sees only jobs that still exist. Equal pairs are returned once.
        """

    @read()
    def list_links(self, job_id: int) -> list[int]:
        """Return the IDs of a row and of the job's other links that have not been pruned, in order."""

    @read()
    def children(self, parent_id: int) -> list[Job]:
        """Return a job's children and their continuations, ordered by ID."""

    @read()
    def has_incomplete_child(self, parent_id: int, *, spawns: Sequence[str] | None = None) -> bool:
        """Return whether a job has an unfinished child, optionally only under the given spawn names."""

    @read()
    def find_spawned(self, parent_id: int, keys: Sequence[str]) -> dict[str, int]:
        """Map unique keys to the IDs of a job's children, omitting keys without a child (§8.4)."""

    @read()
    def child_outcomes(self, parent_id: int, ids: Sequence[int]) -> list[ChildOutcome]:
        """Return the outcome of each given child job's last link, in any order, omitting deleted jobs."""

    @read()
    def has_retry_ahead(self, queues: Sequence[str], *, now: datetime) -> bool:
        """Return whether any of the queues has a job scheduled for a future retry."""

    @read()
    def find_needing_cleanup(self, *, since: datetime, limit: int) -> list[Job]:
        """Return the jobs cancelled or failed at or after ``since`` that need a cleanup job, oldest first."""

    @read()
    def find_overdue(
        self, *, now: datetime, frozen: bool = False, after: Sequence[int] = (0, 0), limit: int
    ) -> list[Job]:
        """Return the unfinished jobs whose deadline has passed and that have no cancel flag, earliest first.

        Args:
            frozen: Whether to return the frozen jobs instead of the others.
            after: The deadline in milliseconds and the ID of the last job of the previous page.
        """

    @read()
    def workflow_jobs(self, workflow_id: str) -> list[Job]:
        """Return a workflow's members, ordered by ID."""

    @read()
    def workflow_states(self, workflow_id: str) -> list[MemberState]:
        """Return the states of a workflow's members, ordered by ID, without loading whole jobs."""

    @read()
    def has_open_member(self, workflow_id: str) -> bool:
        """Return whether a workflow has an unfinished member."""

    @read()
    def queue_stats(self, *, now: datetime) -> list[QueueStats]: ...

    @read()
    def list_used_queues(self) -> list[str]:
        """Return the sorted names of all queues that have unfinished or failed jobs, without counting the jobs."""

    @read()
    def list_queue_kinds(self) -> list[tuple[str, str]]:
        """Return the distinct queue and kind pairs of the unfinished jobs. A backend may add those of others."""

    @write(repeatable=True)
    def register_waiter(self, job_id: int, *, until: datetime, now: datetime) -> None:
        """Request a notification when the job finishes."""
