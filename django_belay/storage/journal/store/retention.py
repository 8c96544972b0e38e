"""Prune finished jobs that are past their retention period (§8.7).

A pruned job is hidden immediately. Its records stay on disk until a compaction removes them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from functools import partial
from itertools import islice

from django_belay.contract.job import Job
from django_belay.contract.state import TERMINAL, State, is_terminal
from django_belay.contract.uniqueness import window_ends_at
from django_belay.records.cleanup import NEEDED, Cancellation
from django_belay.records.compensations import DECLARED
from django_belay.records.messages import Inbox, get_first_id, has_continued
from django_belay.records.shared_budget import get_child_meta
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import Retention

from .finished import FinishedJob
from .inboxes import find_last_job
from .indexes import RETRIABLE
from .memory import Memory
from .prune_cursor import PruneCursor
from .row import Row, row_to_job
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction


def prune_jobs(
    memory: Memory,
    retention: Mapping[State, timedelta | None],
    cursors: Mapping[State, PruneCursor],
    *,
    now: datetime,
    limit: int,
    workflow_times: dict[str, int] | None = None,
) -> int:
    """Prune up to ``limit`` finished jobs that are past their retention period, and return the count.

    A job is kept if its parent or workflow is unfinished, if it succeeded and a retry of its parent or of
    another workflow member would need it, if it shares a budget with an unfinished descendant, if it needs
    or has a cleanup job, or if its uniqueness window hasn't ended. A link that has continued is kept only for its
    unfinished descendants or, if it is the first, for the later links.

    Args:
        workflow_times: A cache of workflow insertion times. Only :func:`prune_on_startup` passes it.
    """

    def read(state: State, until_ms: int, since_ms: int) -> Iterator[tuple[int, FinishedJob]]:
        jobs = memory.finished.oldest_first(state, since_ms=since_ms, until_ms=until_ms)
        return ((job.finished_at, job) for job in jobs)

    def is_needed(period: timedelta, job: FinishedJob) -> bool:
        is_id_reused = workflow_times is not None and _is_workflow_id_reused(
            memory, job, job.finished_at + period // timedelta(milliseconds=1), workflow_times
        )
        return _is_needed(memory, job, now, is_id_reused=is_id_reused)

    pruned = 0
    # Prune succeeded jobs last, because some are only kept for a failed job that is pruned first.
    for state, period in sorted(retention.items(), key=lambda item: item[0] == "succeeded"):
        if period is None or not is_terminal(state):
            continue
        jobs = cursors[state].find_unneeded(
            partial(read, state, floor_ms(now - period)), partial(is_needed, period)
        )
        for job in islice(jobs, limit - pruned):
            memory.prune(job)
            pruned += 1
    return pruned


def prune_on_startup(memory: Memory, retention: Mapping[State, timedelta | None], *, now: datetime) -> None:
    """Prune the jobs that the previous owner had pruned, because pruning isn't persisted.

    If a workflow ID has been reused, the pruned jobs don't count as members of the new workflow.
    """
    cursors = {state: PruneCursor(sys.maxsize) for state in retention}
    while prune_jobs(memory, retention, cursors, now=now, limit=sys.maxsize, workflow_times={}):
        pass  # Pruning a job can make another one prunable.


def prune_offline(
    journal: Journal, retention: Retention, *, now_ms: int, by_state: Mapping[State, timedelta | None]
) -> Memory:
    """Load an offline store and prune all jobs that are past their period in ``by_state``, or else ``retention``.

    Pass the result to a compaction to remove those jobs along with their steps and events.
    """
    memory = Memory(journal, lease_ms=0, now_ms=now_ms)
    milliseconds = retention.milliseconds
    if milliseconds is not None and milliseconds <= now_ms:
        by_state = by_state or dict.fromkeys(TERMINAL, timedelta(milliseconds=milliseconds))
    prune_on_startup(memory, by_state, now=to_datetime(now_ms))
    return memory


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
    if (is_replayed or DECLARED in steps) and (row := row or memory.find(job_id)):
        cancellation = Cancellation.latest(job_id, row["errors"])
        if is_replayed:
            yield cancellation.key, cancellation.handled_step not in steps
        if DECLARED in steps:
            yield cancellation.abort_key, cancellation.abort_step not in steps


def _is_needed(memory: Memory, job: FinishedJob, now: datetime, *, is_id_reused: bool) -> bool:
    indexes, has_succeeded = memory.indexes, job.state == "succeeded"
    if any(
        is_due or indexes.find_retained_key(key) for key, is_due in find_cleanups(memory, job.id, job.state)
    ):
        return True
    if has_succeeded and (link := _read_continued(memory, job)):
        return _is_link_needed(memory, link, now)
    if job.parent_id is not None:
        if job.parent_id in indexes.open:
            return True
        if has_succeeded and memory.get_state(job.parent_id) in RETRIABLE:
            return True
    if indexes.open_children and _is_budget_in_use(memory, job):
        return True
    if job.workflow_id is not None and not is_id_reused:
        if job.workflow_id in indexes.workflows:
            return True
        if has_succeeded and memory.finished.has_retriable_member(job.workflow_id):
            return True
    if job.unique_mode != "window" or job.unique_key is None:
        return False
    ends_at = window_ends_at(job.unique_key, to_datetime(memory.read(job.id, job.key)["inserted_at"]))
    return ends_at is not None and ends_at > now


def _read_continued(memory: Memory, job: FinishedJob) -> Job | None:
    """Return a succeeded row if it has continued. One whose address was never a key need not be read."""
    indexes, address = memory.indexes, Inbox.of_id(job.id).address
    if job.unique_mode != "incomplete" and not (
        address in indexes.open_keys or any(indexes.finished.list_former_holders(address))
    ):
        return None
    return link if has_continued(link := row_to_job(memory.read(job.id, job.key))) else None


def _is_link_needed(memory: Memory, link: Job, now: datetime) -> bool:
    if get_first_id(link) == link.id:
        last = find_last_job(Transaction(memory, "read", now), Inbox.of(link))
        if last is not None and last.id != link.id:
            return True
    return any(child_id in memory.indexes.open for child_id in memory.indexes.list_descendants(link.id))


def _is_budget_in_use(memory: Memory, job: FinishedJob) -> bool:
    indexes = memory.indexes
    if not indexes.list_children(job.id) or not get_child_meta(row_to_job(memory.read(job.id, job.key))):
        return False
    return any(child_id in indexes.open for child_id in indexes.list_descendants(job.id))
