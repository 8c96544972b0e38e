"""Operator actions on jobs, such as retry, cancel and move (§8.6)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django_belay.contract import names, transition
from django_belay.contract.erasure import ERASED, ERASED_TEXT
from django_belay.contract.outcome import Cancelled, apply_outcome
from django_belay.contract.shared_budget import is_stopped_by_ancestor, shares_budget
from django_belay.contract.state import MOVABLE, RESCHEDULABLE, is_terminal, source_states
from django_belay.storage.base import Controlled

from . import transitions
from .operations import Operations
from .row import Row, check_numbers, row_to_job
from .steps import to_run_status
from .transaction import Transaction


class ControlOperations(Operations):
    """The journal's implementation of :class:`~django_belay.storage.base.control.ControlStorage`."""

    def retry(self, job_id: int, *, now: datetime) -> Controlled:
        return self.retry_many([job_id], now=now)[0]

    def retry_with_budget(
        self, job_id: int, *, usd_micros: int | None, tokens: int | None, now: datetime
    ) -> Controlled:
        return self._write(
            "retry",
            now,
            lambda txn: retry_with_budget(txn, job_id, usd_micros=usd_micros, tokens=tokens),
        )

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        def run(txn: Transaction) -> list[Controlled]:
            ids = collect_tree(txn, job_id) if tree and txn.has(job_id) else [job_id]
            return cancel(txn, ids, reason=reason)

        return self._write("cancel", now, run)

    def retry_many(self, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        return self._write("retry", now, lambda txn: retry(txn, job_ids))

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self._write("cancel", now, lambda txn: cancel(txn, job_ids, reason=reason))

    def reschedule(self, job_id: int, *, ready_at: datetime, now: datetime) -> Controlled:
        return self._write("reschedule", now, lambda txn: reschedule(txn, job_id, ready_at=ready_at))

    def move(
        self, job_id: int, *, queue: str | None = None, priority: int | None = None, now: datetime
    ) -> Controlled:
        return self._write("move", now, lambda txn: move(txn, job_id, queue=queue, priority=priority))

    def freeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self._write("freeze", now, lambda txn: freeze(txn, job_id))

    def unfreeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self._write("unfreeze", now, lambda txn: unfreeze(txn, job_id))

    def erase_payload(self, job_id: int, *, now: datetime) -> Controlled:
        return self._write("erase_payload", now, lambda txn: erase_payload(txn, job_id))


def retry(txn: Transaction, job_ids: Sequence[int]) -> list[Controlled]:
    """Retry failed or cancelled jobs. Jobs with dependencies are held and their workflows settled again."""
    results: dict[int, Controlled] = {}
    taken_keys: dict[str, int] = {}
    for job_id in job_ids:
        row = txn.find(job_id)
        if row is None or row["state"] not in source_states("retry"):
            results[job_id] = _skipped_result(job_id, row)
        elif (holder := _find_key_holder(txn, row, taken_keys)) is not None:
            results[job_id] = Controlled.blocked(job_id, row["state"], holder_id=holder)
        else:
            _retry(txn, row)
            if row["unique_mode"] == "incomplete" and row["unique_key"] is not None:
                taken_keys[row["unique_key"]] = job_id
    transitions.propagate(txn)
    return [results.get(job_id) or _applied_result(txn, job_id) for job_id in job_ids]


def retry_with_budget(
    txn: Transaction, job_id: int, *, usd_micros: int | None, tokens: int | None
) -> Controlled:
    """Change a job's budget, and retry the job and the descendants that the budget stopped."""
    [result] = retry(txn, [job_id])
    if result.code not in (None, "wrong_state"):
        return result
    row = txn.get(job_id)
    descendants = txn.indexes.list_descendants(job_id) if shares_budget(row_to_job(row)) else []
    failed = (txn.get(child_id) for child_id in descendants if txn.get_state(child_id) == "failed")
    stopped = [child for child in failed if is_stopped_by_ancestor(to_run_status(child), child["errors"])]
    if not (result.done or stopped):
        return result
    if usd_micros is not None:
        txn.edit(row)["budget_usd_micros"] = usd_micros
    if tokens is not None:
        txn.edit(row)["budget_tokens"] = tokens
    check_numbers(txn.get(job_id))
    for child in stopped:
        _retry(txn, child)
    return _applied_result(txn, job_id)


def _retry(txn: Transaction, row: Row) -> None:
    changes = transition.retry(workflow_id=row["workflow_id"], has_deps=bool(row["wf_deps"]), now=txn.now)
    transitions.change(txn, row, changes)
    updated = txn.edit(row)
    updated["cancel_requested"] = False
    updated["max_attempts"] = max(updated["max_attempts"], min(updated["attempt"], 2**31 - 2) + 1)


def _find_key_holder(txn: Transaction, row: Row, taken_keys: dict[str, int]) -> int | None:
    key = row["unique_key"]
    if row["unique_mode"] != "incomplete" or key is None:
        return None
    return taken_keys.get(key) or txn.indexes.open_keys.get(key)


def cancel(txn: Transaction, job_ids: Sequence[int], *, reason: str) -> list[Controlled]:
    """Cancel waiting jobs and request the cancellation of running jobs (§8.6)."""
    results: dict[int, Controlled] = {}
    for job_id in job_ids:
        row = txn.find(job_id)
        if row is None:
            results[job_id] = Controlled.missing(job_id)
        elif row["state"] == "running" and txn.memory.profile != "strict":
            txn.edit(row)["cancel_requested"] = True
            results[job_id] = Controlled(job_id=job_id, state="running", requested=True)
        elif row["state"] not in source_states("cancel") and row["state"] != "running":
            results[job_id] = Controlled.refused(job_id, row["state"])
        else:
            outcome = Cancelled(reason=reason)
            transitions.change(txn, row, apply_outcome(outcome, now=txn.now, cancel_requested=False))
    transitions.propagate(txn)
    return [results.get(job_id) or _applied_result(txn, job_id) for job_id in job_ids]


def collect_tree(txn: Transaction, job_id: int) -> list[int]:
    """Return the IDs of a job and its unfinished descendants, including those below finished jobs."""
    descendants = txn.indexes.list_descendants(job_id)
    return [job_id, *(descendant for descendant in descendants if not _is_finished(txn, descendant))]


def _is_finished(txn: Transaction, job_id: int) -> bool:
    state = txn.get_state(job_id)
    return state is None or is_terminal(state)


def reschedule(txn: Transaction, job_id: int, *, ready_at: datetime) -> Controlled:
    """Change when a ready job is due, or when an awaiting job times out."""
    row = txn.find(job_id)
    if row is None or row["state"] not in RESCHEDULABLE:
        return _skipped_result(job_id, row)
    txn.edit(row)["ready_at"] = txn.to_due_ms(ready_at)
    if ready_at <= txn.now:
        txn.queues_due.add(row["queue"])
    return Controlled(job_id=job_id, state=row["state"])


def move(txn: Transaction, job_id: int, *, queue: str | None, priority: int | None) -> Controlled:
    """Change the queue or priority of a waiting job."""
    row = txn.find(job_id)
    if row is None or row["state"] not in MOVABLE:
        return _skipped_result(job_id, row)
    updated = txn.edit(row)
    if queue is not None:
        updated["queue"] = queue
    if priority is not None:
        updated["priority"] = priority
        check_numbers(updated)
    if row["state"] in ("ready", "awaiting"):
        txn.queues_due.add(updated["queue"])
    return Controlled(job_id=job_id, state=row["state"])


def freeze(txn: Transaction, job_id: int) -> Controlled:
    """Pause a job. An awaiting job keeps its signal wait, but a wait that has timed out is cleared."""
    row = txn.find(job_id)
    if row is None or row["state"] not in source_states("freeze"):
        return _skipped_result(job_id, row)
    updated = txn.edit(row)
    if row["state"] != "awaiting":
        updated["await_scope"] = updated["await_name"] = None
    updated["state"] = "paused"
    return Controlled(job_id=job_id, state="paused")


def unfreeze(txn: Transaction, job_id: int) -> Controlled:
    """Resume a paused job. It returns to awaiting if its signal hasn't arrived, and to ready otherwise."""
    row = txn.find(job_id)
    if row is None or row["state"] not in source_states("unfreeze"):
        return _skipped_result(job_id, row)
    wait = transitions.get_wait(txn, row)
    signal_present = wait is not None and transitions.has_signal(txn, wait)
    changes = transition.unfreeze(is_waiting=wait is not None, signal_present=signal_present, now=txn.now)
    transitions.change(txn, row, changes)
    return _applied_result(txn, job_id)


def erase_payload(txn: Transaction, job_id: int) -> Controlled:
    """Erase a finished job's application data, keeping its structure, counters and timestamps."""
    row = txn.find(job_id)
    if row is None or not is_terminal(row["state"]):
        return _skipped_result(job_id, row)
    updated = txn.edit(row)
    updated["input"] = dict(ERASED)
    updated["meta"] = dict(ERASED)
    if row["result"] is not None:
        updated["result"] = ERASED_TEXT
    updated["errors"] = (
        [_erase_error(entry) for entry in row["errors"]] if isinstance(row["errors"], list) else []
    )
    for key in list(txn.indexes.steps.get(job_id, {}).values()):
        step = txn.table_row("steps", key)
        if step is not None and step["value"] is not None:
            txn.put("steps", key, {**step, "value": ERASED_TEXT})
    for seq in range(1, txn.indexes.events.get(job_id, 0) + 1):
        event = txn.table_row("events", f"{job_id}/{seq}")
        if event is not None:
            txn.put("events", f"{job_id}/{seq}", {**event, "payload": dict(ERASED)})
    scope = names.job_scope(job_id)
    for key, signal in list(txn.table("signals")):
        if signal["scope"] == scope:
            txn.drop("signals", key)
    return Controlled(job_id=job_id, state=row["state"])


def _erase_error(entry: Any) -> dict[str, Any]:
    attempt = entry.get("attempt") if isinstance(entry, dict) else None
    is_number = isinstance(attempt, int | float) and not isinstance(attempt, bool)
    return {"error": "$erased", "attempt": attempt} if is_number else {"error": "$erased"}


def _applied_result(txn: Transaction, job_id: int) -> Controlled:
    return Controlled(job_id=job_id, state=txn.get(job_id)["state"])


def _skipped_result(job_id: int, row: Row | None) -> Controlled:
    """Return the result for a job that doesn't exist or whose state doesn't allow the action."""
    return Controlled.missing(job_id) if row is None else Controlled.refused(job_id, row["state"])
