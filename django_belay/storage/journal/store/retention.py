"""Prune finished jobs that are past their retention period (§8.7).

:mod:`django_belay.records.retention` decides which. A pruned job is hidden immediately, and its records stay on disk
until a compaction removes them.
"""

import sys
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial
from heapq import merge
from itertools import islice
from typing import NamedTuple

from django_belay.contract.error_entry import is_dismissed
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.state import TERMINAL, State
from django_belay.contract.uniqueness import window_ends_at
from django_belay.records.child_work import HAS_CHILD_WORK
from django_belay.records.cleanup import (
    COMPENSATING,
    NEEDED,
    Cancellation,
    is_unfinished_cleanup,
    list_cleanup_keys,
)
from django_belay.records.compensations import DECLARED
from django_belay.records.messages import Inbox, get_first_id, has_continued
from django_belay.records.reserved import CLEANUP, ON_FAILURE_KEY, ON_FAILURE_SCOPE, OVERDUE_SCOPE, STOPPED
from django_belay.records.retention import Group, RetentionPolicy, get_enqueuer_id, is_needed
from django_belay.records.shared_budget import get_child_meta
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import INFINITY, Retention

from .finished import FinishedJob
from .inboxes import find_last_job
from .indexes import RETRIABLE
from .kept_keys import keep_keys
from .memory import Memory
from .old_failures import find_unresolved_kind, may_be_problem
from .prune_cursor import PruneCursor
from .row import Row, row_to_job
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction
from .transitions import signal_key


class _Expired(NamedTuple):
    at: int
    position: int
    job: FinishedJob


def prune_jobs(
    memory: Memory,
    policy: RetentionPolicy,
    cursors: Mapping[State, PruneCursor],
    *,
    only: State | None = None,
    now: datetime,
    limit: int,
    workflow_times: dict[str, int] | None = None,
) -> int:
    """Prune up to ``limit`` finished jobs that have expired and are not needed, and return the count.

    Args:
        workflow_times: A cache of workflow insertion times. Only :func:`prune_on_startup` passes it.
    """

    def read_group(group: Group, since_ms: int) -> Iterator[_Expired]:
        period = policy.get_group_period(group)
        if period is not None:
            period_ms, until_ms = period // timedelta(milliseconds=1), floor_ms(now - period)
            for job in memory.finished.oldest_first(group, since_ms=since_ms - period_ms, until_ms=until_ms):
                yield _Expired(job.finished_at + period_ms, job.position, job)

    def read(state: State, since_ms: int) -> Iterator[tuple[int, _Expired]]:
        """Yield the jobs of all groups in the order in which they expired."""
        jobs = merge(*(read_group(group, since_ms) for group in memory.finished.list_groups(state)))
        return ((expired.at, expired) for expired in jobs)

    problems = _Problems(memory, policy)

    def must_keep(expired: _Expired) -> bool:
        job, workflow_id = expired.job, expired.job.workflow_id
        if workflow_times is not None and _is_workflow_id_reused(memory, job, expired.at, workflow_times):
            workflow_id = None
        return is_needed(_Candidate(memory, job, workflow_id, problems, now), policy, now=now)

    pruned = 0
    for state in policy.list_expiring(only):
        unneeded = (expired.job for expired in cursors[state].find_unneeded(partial(read, state), must_keep))
        for job in keep_keys(memory, islice(unneeded, limit - pruned), now=now):
            memory.prune(job)
            pruned += 1
    return pruned


def prune_on_startup(memory: Memory, policy: RetentionPolicy, *, now: datetime) -> None:
    """Prune the jobs that the previous owner had pruned, because pruning isn't persisted.

    If a workflow ID has been reused, the pruned jobs don't count as members of the new workflow.
    """
    for job in keep_keys(memory, _list_superseded(memory), now=now):
        memory.prune(job)
    cursors = {state: PruneCursor(sys.maxsize) for state in policy.list_expiring()}
    while prune_jobs(memory, policy, cursors, now=now, limit=sys.maxsize, workflow_times={}):
        pass  # Pruning a job can make another one prunable.


def prune_offline(journal: Journal, policy: RetentionPolicy, *, now_ms: int) -> Memory:
    """Load an offline store and prune it as a starting owner would.

    Pass the result to a compaction to remove those jobs along with their steps and events.
    """
    memory = Memory(journal, lease_ms=0, now_ms=now_ms)
    prune_on_startup(memory, policy, now=to_datetime(now_ms))
    return memory


def to_manifest_period(policy: RetentionPolicy) -> Retention:
    """Return the one period that a manifest records for a policy: its longest, rounded up to whole hours."""
    longest = policy.get_longest_period()
    if longest is None:
        return INFINITY
    return Retention(unit="hours", amount=max(1, -(-longest // timedelta(hours=1))))


def from_manifest_period(period: Retention, *, now_ms: int, keeps_problems: bool = False) -> RetentionPolicy:
    """Return the policy that keeps the jobs of every state for a manifest's period."""
    milliseconds = period.milliseconds
    if milliseconds is None or milliseconds > now_ms:
        return RetentionPolicy()  # Nothing can have expired, and a timedelta may overflow.
    return RetentionPolicy(dict.fromkeys(TERMINAL, timedelta(milliseconds=milliseconds)), keeps_problems)


def _list_superseded(memory: Memory) -> list[FinishedJob]:
    """Return the jobs whose unique key a later job has taken. They were pruned, whatever the policy is now."""
    superseded = []
    for job_ids in memory.indexes.list_rival_holders():
        # Reserved IDs are not in the order of insertion.
        taken_at = max(row["inserted_at"] for row in map(memory.find, job_ids) if row)
        superseded += [
            job for job in map(memory.finished.find, job_ids) if job and job.finished_at < taken_at
        ]
    return superseded


def _is_workflow_id_reused(
    memory: Memory, job: FinishedJob, until: int, workflow_times: dict[str, int]
) -> bool:
    """Return whether a job's workflow ID was reused after the job's retention ended at ``until``."""
    workflow_id, name = job.workflow_id, job.wf_name
    if workflow_id is None:
        return False
    workflow = memory.indexes.workflows.get(workflow_id)
    if workflow is None:
        if not memory.finished.has_retriable_member(workflow_id):
            return False  # This workflow retains no jobs, so avoid loading it below.
    elif name is not None and workflow.newest[name] == job.id and workflow.dependents.get(name):
        return False  # Another SDK may add jobs to an existing workflow.
    if workflow_id not in workflow_times:
        newest = memory.find(max(memory.indexes.load_workflow(workflow_id).states))
        assert newest is not None
        workflow_times[workflow_id] = newest["inserted_at"]
    return workflow_times[workflow_id] >= until


def find_cleanups(
    memory: Memory, job_id: int, state: State, row: Row | None = None
) -> Iterator[tuple[str, bool]]:
    """Yield the unique key of each cleanup job that a job calls for, and whether it is still to be enqueued.

    The job's row is read only if it is needed and not given.
    """
    steps = memory.get_step_keys(job_id) if state in RETRIABLE else ()
    is_replayed = state == "cancelled" and NEEDED in steps
    may_have_work = DECLARED in steps or HAS_CHILD_WORK in steps
    if (is_replayed or may_have_work) and (row := row or memory.find(job_id)):
        cancellation = Cancellation.latest(job_id, row["errors"])
        if is_replayed:
            yield cancellation.key, cancellation.handled_step not in steps
        if may_have_work:
            yield cancellation.abort_key, cancellation.abort_step not in steps


class _Problems:
    """Finds the jobs that a policy keeps as problems, during one scan."""

    def __init__(self, memory: Memory, policy: RetentionPolicy) -> None:
        self._memory = memory
        self._are_kept = policy.keeps_problems
        self._workflows: dict[str, bool] = {}

    def has_job(self, job_id: int) -> bool:
        return self._are_kept and find_unresolved_kind(self._memory, job_id) is not None

    def has_member(self, workflow_id: str) -> bool:
        if workflow_id not in self._workflows:
            members = self._memory.finished.list_members(workflow_id) if self._are_kept else []
            failed = (job_id for job_id, _, state in members if may_be_problem(self._memory, job_id, state))
            self._workflows[workflow_id] = any(map(self.has_job, failed))
        return self._workflows[workflow_id]


class _Candidate:
    """An :class:`~django_belay.records.retention.ExpiredJob` that decodes the job's row only if it has to."""

    __slots__ = (
        "_job", "_link", "_memory", "_now", "_problems", "_steps", "_workflow_id", "has_continued", "is_problem",
        "state",
    )  # fmt: skip

    def __init__(
        self, memory: Memory, job: FinishedJob, workflow_id: str | None, problems: _Problems, now: datetime
    ) -> None:
        self._memory = memory
        self._job = job
        self._workflow_id = workflow_id
        self._now = now
        self._link = _read_continued(memory, job) if job.state == "succeeded" else None
        self._problems = problems
        # A job whose workflow ID was reused has been pruned before, and must not join the new workflow.
        self.is_problem = (
            may_be_problem(memory, job.id, job.state)
            and workflow_id == job.workflow_id
            and problems.has_job(job.id)
        )
        self._steps = memory.get_step_keys(job.id) if job.state in RETRIABLE and not self.is_problem else {}
        self.state = job.state
        self.has_continued = self._link is not None

    @property
    def finished_at(self) -> datetime:
        return to_datetime(self._job.finished_at)

    @property
    def has_cleanup(self) -> bool:
        memory, job_id = self._memory, self._job.id
        if not any(name in self._steps for name in (NEEDED, DECLARED, HAS_CHILD_WORK)):
            return False
        if any(map(memory.indexes.find_retained_key, list_cleanup_keys(job_id, self._steps))):
            return True
        return any(is_due for _, is_due in find_cleanups(memory, job_id, self.state))

    @property
    def is_failed_cleanup(self) -> bool:
        memory, job = self._memory, self._job
        if job.state not in RETRIABLE or not (job.unique_key or "").startswith(CLEANUP):
            return False
        row = memory.read(job.id, job.key)
        is_awaited = bool(memory.indexes.waiting.get((job_scope(job.id), STOPPED)))
        abort = Cancellation.handled_by(row["kind"], job.unique_key)
        if abort is None or not is_unfinished_cleanup(row["kind"], job.state, row["errors"]):
            return False
        is_obsolete = memory.get_state(abort.job_id) in (None, "succeeded")
        return is_awaited or not (is_obsolete or is_dismissed(row["errors"]))

    @property
    def is_undone_parent(self) -> bool:
        children = self._memory.indexes.list_children(self._job.id) if COMPENSATING in self._steps else ()
        return any(self._memory.get_state(pk) != "succeeded" for pk in children)

    @property
    def is_first_of_several_links(self) -> bool:
        link = self._link
        if link is None or get_first_id(link) != link.id:
            return False
        last = find_last_job(Transaction(self._memory, "read", self._now), Inbox.of(link))
        return last is not None and last.id != link.id

    @property
    def has_unfinished_parent(self) -> bool:
        return self._job.parent_id in self._memory.indexes.open

    @property
    def has_retriable_parent(self) -> bool:
        parent_id = self._job.parent_id
        return parent_id is not None and self._memory.get_state(parent_id) in RETRIABLE

    @property
    def has_undone_parent(self) -> bool:
        parent_id = self._job.parent_id
        if parent_id is None or self._problems.has_job(parent_id):
            return False
        return COMPENSATING in self._memory.get_step_keys(parent_id)

    @property
    def is_handler_due(self) -> bool:
        memory, job = self._memory, self._job
        signals, attempt = memory.table("signals"), memory.read(job.id, job.key)["attempt"]
        match signals.get(signal_key(ON_FAILURE_SCOPE, f"{job.id}:{attempt}")):
            case {"payload": {"known": False}}:
                return True
        return signal_key(OVERDUE_SCOPE, str(job.id)) in signals

    @property
    def has_unfinished_handler(self) -> bool:
        return self._job.id in self._memory.indexes.handlers

    @property
    def has_retriable_handler(self) -> bool:
        handlers = self._memory.finished.list_copies(ON_FAILURE_KEY, self._job.id)
        return any(self._memory.get_state(pk) in RETRIABLE for pk in handlers)

    @property
    def has_open_enqueuer(self) -> bool:
        memory, job = self._memory, self._job
        enqueuer_id = get_enqueuer_id(memory.read(job.id, job.key)["meta"])
        return enqueuer_id is not None and memory.get_state(enqueuer_id) not in (None, "succeeded")

    @property
    def has_unfinished_workflow(self) -> bool:
        return self._workflow_id in self._memory.indexes.workflows

    @property
    def has_retriable_workflow(self) -> bool:
        return self._workflow_id is not None and self._memory.finished.has_retriable_member(self._workflow_id)

    @property
    def has_problem_in_workflow(self) -> bool:
        return self._workflow_id is not None and self._problems.has_member(self._workflow_id)

    @property
    def has_shared_budget(self) -> bool:
        indexes, job = self._memory.indexes, self._job
        if not indexes.open_children or not indexes.list_children(job.id):
            return False
        return bool(get_child_meta(row_to_job(self._memory.read(job.id, job.key))))

    @property
    def has_unfinished_descendants(self) -> bool:
        indexes = self._memory.indexes
        return any(job_id in indexes.open for job_id in indexes.list_descendants(self._job.id))

    @property
    def window_ends_at(self) -> datetime | None:
        job = self._job
        if job.unique_mode != "window" or job.unique_key is None:
            return None
        return window_ends_at(job.unique_key, to_datetime(self._memory.read(job.id, job.key)["inserted_at"]))


def _read_continued(memory: Memory, job: FinishedJob) -> Job | None:
    """Return a succeeded job's row if it has continued."""
    if job.unique_mode != "incomplete":
        # The next link would have held the job's address as its key. If no job has, the row need not be read.
        indexes, address = memory.indexes, Inbox.of_id(job.id).address
        if address not in indexes.open_keys and not any(indexes.finished.list_former_holders(address)):
            return None
    row = row_to_job(memory.read(job.id, job.key))
    return row if has_continued(row) else None
