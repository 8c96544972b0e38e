"""Prune finished jobs that are past their retention period (§8.7).

A pruned job is hidden immediately. Its records stay on disk until a compaction removes them.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from datetime import datetime, timedelta

from django_belay.contract.shared_budget import get_child_meta
from django_belay.contract.state import TERMINAL, State, is_terminal
from django_belay.contract.uniqueness import window_ends_at
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import Retention

from .indexes import RETRIABLE
from .memory import Memory
from .row import Row, row_to_job
from .timestamps import floor_ms, to_datetime


def prune_jobs(
    memory: Memory,
    retention: Mapping[State, timedelta | None],
    *,
    now: datetime,
    limit: int,
    workflow_times: dict[str, int] | None = None,
) -> int:
    """Prune up to ``limit`` finished jobs that are past their retention period, and return the count.

    A job is kept if its parent or workflow is unfinished, if it succeeded and a retry of its parent or of
    another workflow member would need it, if it shares a budget with an unfinished descendant, or if its
    uniqueness window hasn't ended.

    Args:
        workflow_times: A cache of workflow insertion times. Only :func:`prune_on_startup` passes it.
    """
    pruned = 0
    # Prune succeeded jobs last, because some are only kept for a failed job that is pruned first.
    for state, period in sorted(retention.items(), key=lambda item: item[0] == "succeeded"):
        if period is not None and is_terminal(state):
            pruned += _prune_state(
                memory, state, period, now=now, limit=limit - pruned, workflow_times=workflow_times
            )
    return pruned


def prune_on_startup(memory: Memory, retention: Mapping[State, timedelta | None], *, now: datetime) -> None:
    """Prune the jobs that the previous owner had pruned, because pruning isn't persisted.

    If a workflow ID has been reused, the pruned jobs don't count as members of the new workflow.
    """
    prune_jobs(memory, retention, now=now, limit=sys.maxsize, workflow_times={})


def prune_offline(journal: Journal, retention: Retention, *, now_ms: int) -> Memory:
    """Load an offline store and prune all jobs that are past ``retention``.

    Pass the result to a compaction to remove those jobs along with their steps and events.
    """
    memory = Memory(journal, lease_ms=0, now_ms=now_ms)
    milliseconds = retention.milliseconds
    if milliseconds is not None and milliseconds <= now_ms:
        period = timedelta(milliseconds=milliseconds)
        states = dict.fromkeys(TERMINAL, period)
        prune_on_startup(memory, states, now=to_datetime(now_ms))
    return memory


def _prune_state(
    memory: Memory,
    state: State,
    period: timedelta,
    *,
    now: datetime,
    limit: int,
    workflow_times: dict[str, int] | None,
) -> int:
    now_ms, period_ms = floor_ms(now), period // timedelta(milliseconds=1)
    cutoff = floor_ms(now - period)
    entries = memory.indexes.finished[state]
    pruned = index = 0
    retained: list[int] = []
    while index < len(entries) and pruned < limit and not cutoff < entries[index] <= now_ms:
        finished_at, job_id = entries[index], entries[index + 1]
        index += 2
        if finished_at > now_ms:  # The clock moved backward, so later entries may still have expired.
            retained += (finished_at, job_id)
            continue
        if memory.get_finished_state(job_id) != state:
            continue  # The job has been retried.
        row = memory.get_indexed_columns(job_id)
        if row is None or row["finished_at"] != finished_at:
            continue
        is_id_reused = workflow_times is not None and _is_workflow_id_reused(
            memory, row, finished_at + period_ms, workflow_times
        )
        if _is_needed(memory, row, now, is_id_reused=is_id_reused):
            retained += (finished_at, job_id)
            continue
        memory.prune(row)
        pruned += 1
    entries[:index] = type(entries)("q", retained)
    return pruned


def _is_workflow_id_reused(memory: Memory, row: Row, until: int, workflow_times: dict[str, int]) -> bool:
    """Return whether a job's workflow ID was reused after the job's retention ended at ``until``."""
    workflow_id, name = row["workflow_id"], row["wf_name"]
    if workflow_id is None:
        return False
    workflow = memory.indexes.workflows[workflow_id]
    if not (workflow.open or workflow.retriable):
        return False  # This workflow retains no jobs, so avoid the disk read below.
    if name is not None and workflow.newest[name] == row["id"] and workflow.dependents.get(name):
        return False  # Another SDK may add jobs to an existing workflow.
    if workflow_id not in workflow_times:
        newest = memory.find(max(workflow.states))
        assert newest is not None
        workflow_times[workflow_id] = newest["inserted_at"]
    return workflow_times[workflow_id] >= until


def _is_needed(memory: Memory, row: Row, now: datetime, *, is_id_reused: bool) -> bool:
    indexes, parent_id, has_succeeded = memory.indexes, row["parent_id"], row["state"] == "succeeded"
    if parent_id is not None:
        if parent_id in indexes.open:
            return True
        if has_succeeded and memory.get_finished_state(parent_id) in RETRIABLE:
            return True
    if row["id"] in indexes.children and _is_budget_in_use(memory, row["id"]):
        return True
    is_member = row["workflow_id"] is not None and not is_id_reused
    workflow = indexes.workflows.get(row["workflow_id"] or "") if is_member else None
    if workflow is not None and (workflow.open or (has_succeeded and workflow.retriable)):
        return True
    if row["unique_mode"] != "window" or row["unique_key"] is None:
        return False
    full_row = memory.find(row["id"])
    assert full_row is not None
    ends_at = window_ends_at(row["unique_key"], to_datetime(full_row["inserted_at"]))
    return ends_at is not None and ends_at > now


def _is_budget_in_use(memory: Memory, job_id: int) -> bool:
    row = memory.find(job_id)
    if row is None or not get_child_meta(row_to_job(row)):
        return False
    return any(child_id in memory.indexes.open for child_id in memory.indexes.list_descendants(job_id))
