"""Advance the lines of debounced and serial jobs. See :mod:`django_belay.records.lines`."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from typing import Final

from django_belay.contract.outcome import Cancelled, apply_outcome
from django_belay.contract.state import TERMINAL
from django_belay.records.debounce import current_key, get_due_time, is_debounced, next_key
from django_belay.records.lines import HAS_TURN, WAITS, get_serial_key
from django_belay.records.reserved import ABORTED_SCOPE, DELAYS_KEY, FIRST_KEY, SERIAL_TURN_KEY

from . import transitions
from .indexes import get_place
from .memory import Memory
from .restored import remove_mark
from .retention import find_cleanups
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


def advance_changed(txn: Transaction) -> None:
    """Advance the lines of the jobs that a transaction has changed."""
    for job_id in txn.finished + txn.reheld:
        key = txn.rows[job_id]["unique_key"]
        if is_debounced(key) and not _find(txn, current_key(key)) and (row := _find(txn, next_key(key))):
            _release(txn, txn.edit(row))
    changed: defaultdict[str, list[Row]] = defaultdict(list)
    for row in txn.rows.values():
        if serial_key := get_serial_key(row["meta"]):
            changed[serial_key].append(row)
    for serial_key, rows in changed.items():
        for row in rows:
            if row["id"] in txn.indexes.open and _needs_cleanup(txn.memory, row):
                transitions.write_signal(txn, ABORTED_SCOPE, serial_key, row["id"])
        _advance_serial(txn, serial_key, rows)


def _advance_serial(txn: Transaction, key: str, changed: Sequence[Row] = ()) -> None:
    """Release the first job of a serial line, unless a job has the turn."""
    places = [get_place(row) for row in changed if row["state"] not in TERMINAL]
    places += islice((place for place in txn.indexes.lines.get(key, ()) if place[1] not in txn.rows), 1)
    rank, job_id = min(places, default=(HAS_TURN, 0))
    if rank != HAS_TURN and not (rank == WAITS and _find_awaited_cleanup(txn, key)):
        job = txn.edit(txn.get(job_id))
        due_ms = job["ready_at"]
        if job["started_at"] is None and due_ms is not None and due_ms < txn.now_ms:
            job["meta"] = {**job["meta"], SERIAL_TURN_KEY: [due_ms, txn.now_ms]}
        _release(txn, job)


def _find_awaited_cleanup(txn: Transaction, key: str) -> int | None:
    """Return the ID of the job whose cleanup must be enqueued before its line can advance."""
    mark = txn.table_row("signals", transitions.signal_key(ABORTED_SCOPE, key))
    row = None if mark is None else txn.find(mark["payload"])
    return row["id"] if row and _needs_cleanup(txn.memory, row) else None


def _needs_cleanup(memory: Memory, row: Row) -> bool:
    return any(is_due for _, is_due in find_cleanups(memory, row["id"], row["state"], row))


def find_turn_holder(txn: Transaction, job_id: int) -> int | None:
    row = txn.find(job_id)
    if (key := row and get_serial_key(row["meta"])) is None or key not in txn.indexes.lines:
        return None
    rank, first_id = txn.indexes.lines[key][0]
    return (rank == WAITS and _find_awaited_cleanup(txn, key)) or first_id


def resettle(txn: Transaction) -> int:
    """Advance the lines that a cleanup, an import or an earlier release has left behind."""
    sweep_index = txn.memory.sweep_index
    for row in [txn.indexes.held[job_id] for job_id in sorted(sweep_index.debounced)]:
        if row["unique_mode"] is None:
            if (job := merge_call(txn, txn.edit(row)))["id"] != row["id"]:
                outcome = Cancelled(reason=f"merged into job {job['id']}")
                transitions.change(txn, row, apply_outcome(outcome, now=txn.now, cancel_requested=False))
        elif not _find(txn, current_key(str(row["unique_key"]))):
            _release(txn, txn.edit(row))
        else:
            sweep_index.debounced.remove(row["id"])
    for key in sorted(sweep_index.stalled_lines):
        _advance_serial(txn, key)
    return len(txn.rows)


def _release(txn: Transaction, job: Row) -> None:
    if is_debounced(job["unique_key"]):
        job["unique_key"] = key = current_key(job["unique_key"])
        txn.open_keys[key] = job["id"]
    job["state"], job["ready_at"] = "ready", max(job["ready_at"] or 0, txn.now_ms)
    if job["ready_at"] == txn.now_ms:
        txn.queues_due.add(job["queue"])


def _find(txn: Transaction, key: str) -> Row | None:
    row = None if (job_id := txn.find_key_holder(key)) is None else txn.find(job_id)
    return row if row and row["unique_key"] == key else None
