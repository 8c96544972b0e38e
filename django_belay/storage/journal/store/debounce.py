"""Merge the calls of debounced jobs, and release next jobs. See :mod:`django_belay.records.debounce`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from django_belay.contract.outcome import Cancelled, apply_outcome
from django_belay.records.debounce import current_key, get_due_time, is_debounced, is_next, next_key
from django_belay.records.reserved import DELAYS_KEY, FIRST_KEY

from . import transitions
from .restored import remove_mark
from .row import Row
from .timestamps import to_datetime
from .transaction import Transaction

#: The columns that a waiting job takes from its newest call.
_COLUMNS: Final = (
    "queue", "input", "meta", "priority", "max_attempts", "partition_key", "budget_usd_micros", "budget_tokens",
)  # fmt: skip


def merge_call(txn: Transaction, call: Row) -> Row:
    """Merge a call into its key's waiting job and return that job. If there is none, the call becomes it."""
    key = str(call["unique_key"])
    current = _find(txn, current_key(key))
    is_waiting = current and current["started_at"] is None and FIRST_KEY not in current["meta"]
    waiting = _find(txn, key) or (current if is_waiting else None)
    job = call if waiting is None else txn.edit(waiting)
    call["meta"] = dict(call["meta"])
    delays = call["meta"].pop(DELAYS_KEY)
    due_at = get_due_time(delays, first_call_at=to_datetime(job["inserted_at"]), now=txn.now)
    due_ms = max(txn.to_due_ms(due_at) or 0, call["ready_at"] or 0)
    # A job that stays due keeps its place in the queue.
    job["ready_at"] = due_ms if due_ms > txn.now_ms else min(job["ready_at"] or 0, txn.now_ms)
    job.update({name: call[name] for name in _COLUMNS})  # type: ignore[typeddict-item]
    job["unique_mode"] = "incomplete"
    if waiting is not None and waiting["state"] == "held":  # It has lost any arguments from before a restore.
        remove_mark(txn, job["id"])
    if current is None:
        _release(txn, job)
    txn.open_keys[str(job["unique_key"])] = job["id"]
    return job


def release_next_jobs(txn: Transaction, job_ids: Iterable[int]) -> None:
    """Release the next jobs of those of these changed jobs whose keys have no current job."""
    for job_id in job_ids:
        key = txn.rows[job_id]["unique_key"]
        if is_debounced(key) and not _find(txn, current_key(key)) and (row := _find(txn, next_key(key))):
            _release(txn, txn.edit(row))


def resettle(txn: Transaction) -> int:
    """Merge the calls and release the next jobs that an import or an older journal owner has left behind."""
    held = [row for row in txn.indexes.held.values() if is_next(row["unique_key"])]
    for row in sorted(held, key=lambda row: row["id"]):
        if row["unique_mode"] is None:
            if (job := merge_call(txn, txn.edit(row)))["id"] != row["id"]:
                outcome = Cancelled(reason=f"merged into job {job['id']}")
                transitions.change(txn, row, apply_outcome(outcome, now=txn.now, cancel_requested=False))
        elif not _find(txn, current_key(str(row["unique_key"]))):
            _release(txn, txn.edit(row))
    return len(txn.rows)


def _release(txn: Transaction, job: Row) -> None:
    job["unique_key"] = key = current_key(str(job["unique_key"]))
    job["state"], job["ready_at"] = "ready", max(job["ready_at"] or 0, txn.now_ms)
    txn.open_keys[key] = job["id"]
    if job["ready_at"] == txn.now_ms:
        txn.queues_due.add(job["queue"])


def _find(txn: Transaction, key: str) -> Row | None:
    row = None if (job_id := txn.find_key_holder(key)) is None else txn.find(job_id)
    return row if row and row["unique_key"] == key else None
