"""What has been kept long enough (§8.7, rule 36).

A job past its retention is gone for everyone at once; its bytes go with the next compaction.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from datetime import datetime, timedelta

from django_belay.contract.state import TERMINAL, State, is_terminal
from django_belay.contract.uniqueness import window_ends_at
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import Retention

from .indexes import RETRIABLE
from .memory import Memory
from .row import Row
from .timestamps import floor_ms, to_instant


def prune_jobs(
    memory: Memory,
    retention: Mapping[State, timedelta | None],
    *,
    now: datetime,
    limit: int,
    began: dict[str, int] | None = None,
) -> int:
    """Hide at most ``limit`` ended jobs past their retention; how many.

    Spared are children of an unfinished parent, members of an unfinished workflow, what succeeded and a
    retry of its parent or of another member would need, and ``window`` keys whose window is not over.

    Args:
        began: When workflows were inserted, as far as that was looked for. Given by :func:`prune_anew` alone.
    """
    pruned = 0
    # What succeeded comes last: it may be kept for what failed alone.
    for state, kept_for in sorted(retention.items(), key=lambda one: one[0] == "succeeded"):
        if kept_for is not None and is_terminal(state):
            pruned += _prune_state(memory, state, kept_for, now=now, limit=limit - pruned, began=began)
    return pruned


def prune_anew(memory: Memory, retention: Mapping[State, timedelta | None], *, now: datetime) -> None:
    """Hide what an owner before this one has pruned, which was known in its memory alone.

    The id of a workflow may have been given to another one since: what was pruned is no member of that.
    """
    prune_jobs(memory, retention, now=now, limit=sys.maxsize, began={})


def prune_at_rest(journal: Journal, retention: Retention, *, now_ms: int) -> Memory:
    """The memory of a store that nobody works on, with all jobs past ``retention`` pruned: the keeper of a
    compaction that leaves them out, with their steps and events."""
    memory = Memory(journal, lease_ms=0, now_ms=now_ms)
    milliseconds = retention.milliseconds
    if milliseconds is not None and milliseconds <= now_ms:
        kept_for = timedelta(milliseconds=milliseconds)
        states = dict.fromkeys(TERMINAL, kept_for)
        prune_anew(memory, states, now=to_instant(now_ms))
    return memory


def _prune_state(
    memory: Memory,
    state: State,
    kept_for: timedelta,
    *,
    now: datetime,
    limit: int,
    began: dict[str, int] | None,
) -> int:
    now_ms, kept_ms = floor_ms(now), kept_for // timedelta(milliseconds=1)
    before = floor_ms(now - kept_for)
    ended = memory.view.ended[state]
    pruned = at = 0
    spared: list[int] = []
    while at < len(ended) and pruned < limit and not before < ended[at] <= now_ms:
        finished_at, job_id = ended[at], ended[at + 1]
        at += 2
        if finished_at > now_ms:  # the clock was put back since: those that ended later come after it
            spared += (finished_at, job_id)
            continue
        if memory.ended_state_of(job_id) != state:
            continue  # retried since
        row = memory.relations_of(job_id)
        if row is None or row["finished_at"] != finished_at:
            continue
        is_left_over = began is not None and _is_left_over(memory, row, finished_at + kept_ms, began)
        if _is_needed(memory, row, now, is_left_over=is_left_over):
            spared += (finished_at, job_id)
            continue
        memory.hide(row)
        pruned += 1
    ended[:at] = type(ended)("q", spared)
    return pruned


def _is_left_over(memory: Memory, row: Row, until: int, began: dict[str, int]) -> bool:
    """Whether the workflow of this id was inserted when the job, kept until then, had made room for it."""
    workflow_id, name = row["workflow_id"], row["wf_name"]
    if workflow_id is None:
        return False
    workflow = memory.view.workflows[workflow_id]
    if not (workflow.open or workflow.retriable):
        return False  # needs nobody, and to find out would read a row of each workflow back
    if name is not None and workflow.newest[name] == row["id"] and workflow.dependents.get(name):
        return False  # rows of another SDK, which may add to a workflow later
    if workflow_id not in began:
        newest = memory.find(max(workflow.states))
        assert newest is not None
        began[workflow_id] = newest["inserted_at"]
    return began[workflow_id] >= until


def _is_needed(memory: Memory, row: Row, now: datetime, *, is_left_over: bool) -> bool:
    view, parent_id, has_succeeded = memory.view, row["parent_id"], row["state"] == "succeeded"
    if parent_id is not None:
        if parent_id in view.open:
            return True
        if has_succeeded and memory.ended_state_of(parent_id) in RETRIABLE:
            return True
    is_member = row["workflow_id"] is not None and not is_left_over
    workflow = view.workflows.get(row["workflow_id"] or "") if is_member else None
    if workflow is not None and (workflow.open or (has_succeeded and workflow.retriable)):
        return True
    if row["unique_mode"] != "window" or row["unique_key"] is None:
        return False
    whole = memory.find(row["id"])
    assert whole is not None
    ends_at = window_ends_at(row["unique_key"], to_instant(whole["inserted_at"]))
    return ends_at is not None and ends_at > now
