"""Freeze the jobs that are newer than a restored database, because the rows that they refer to may be gone."""

from collections.abc import Iterable
from typing import Any, Final

from django_belay.contract.names import is_reserved, job_scope, workflow_scope
from django_belay.contract.outcome import Changes
from django_belay.records.debounce import current_key, is_debounced, is_next
from django_belay.records.messages import Inbox
from django_belay.records.reserved import ENQUEUED, INBOX_SCOPE, RESTORED_SCOPE
from django_belay.utils.log import get_logger

from .memory import Memory
from .row import Row, row_to_job
from .transaction import Transaction
from .transitions import change, delete_signal, signal_key, write_signal

logger = get_logger("django_belay.journal")

#: The states of a marked job.
FROZEN: Final = ("paused", "held")


def freeze_newer_jobs(txn: Transaction, since_ms: int) -> None:
    """Mark and freeze the unfinished jobs that got arguments, a signal, a message or a step after this time."""
    rows = [row for row in txn.indexes.open.values() if _get_last_change(txn.memory, row) > since_ms]
    for row in rows:
        if (state := row["state"]) != "paused":  # A job that an operator has frozen must stay frozen.
            keeps_key = row["inserted_at"] <= since_ms and not is_debounced(row["unique_key"])
            write_signal(txn, RESTORED_SCOPE, str(row["id"]), {"keeps_key": keeps_key})
        if state not in FROZEN:
            undo = -1 if state == "running" else 0
            changes = Changes(
                state="paused", attempt_delta=undo, keep_ready_at=True, keep_await=state == "awaiting"
            )
            change(txn, row, changes)
    if rows:
        logger.error(
            "The database was restored from a backup. Newer jobs could change unrelated rows, so they are frozen "
            "(%d affected). To cancel them, run 'manage.py belay_journal adopt --discard-jobs'. To run them "
            "against this database, run 'manage.py belay_journal adopt --keep-jobs'.", len(rows),
        )  # fmt: skip


def follow_marked_jobs(txn: Transaction) -> None:
    """Freeze a marked job when it is no longer held, and remove its mark when an operator has decided on it."""
    for job_id, row in txn.rows.items():
        before = txn.indexes.open.get(job_id)
        has_left = before and before["state"] in FROZEN and row["state"] not in FROZEN
        if has_left and job_id in txn.indexes.held and row["state"] == "ready" and _find_mark(txn, job_id):
            row["state"] = "paused"
        elif has_left:
            remove_mark(txn, job_id)


def release_keys(keys: Iterable[str], txn: Transaction) -> None:
    """Take unique keys from the frozen jobs that have them, so that new calls are not discarded with those jobs.

    A job that predates the backup keeps its key, unless it is debounced.
    """
    for key in (current_key(key) if is_next(key) else key for key in keys if not key.startswith(ENQUEUED)):
        job_id = txn.indexes.open_keys.get(key) or txn.indexes.find_retained_key(key)
        if job_id and (mark := _find_mark(txn, job_id)) and not mark["payload"]["keeps_key"]:
            txn.edit(txn.get(job_id)).update({"unique_key": None, "unique_mode": None})


def remove_mark(txn: Transaction, job_id: int) -> None:
    delete_signal(txn, RESTORED_SCOPE, str(job_id))


def _find_mark(txn: Transaction, job_id: int) -> dict[str, Any] | None:
    return txn.table_row("signals", signal_key(RESTORED_SCOPE, str(job_id)))


def list_marked(memory: Memory) -> list[int]:
    """Return the IDs of the jobs that are newer than a restored database and wait for a decision."""
    return [int(key.partition("\0")[2]) for key in memory.state.signals.list_keys(RESTORED_SCOPE)]


def _get_last_change(memory: Memory, row: Row) -> int:
    signals, inbox = memory.state.signals, signal_key(INBOX_SCOPE, Inbox.of(row_to_job(row)).prefix)
    scopes = {
        job_scope(row["id"]),
        row["await_scope"],
        row["workflow_id"] and workflow_scope(row["workflow_id"]),
    }
    keys = [key for scope in scopes if scope for key in signals.list_keys(scope)]
    sent = filter(None, map(signals.get, [*keys, *signals.scan(inbox, f"{inbox}z")]))
    times = [signal["inserted_at"] for signal in sent if not is_reserved(signal["name"])]
    if is_debounced(row["unique_key"]):  # The time of its last call is not stored, but is earlier.
        times.append(row["ready_at"] or 0)
    times += [step["inserted_at"] for _, step in memory.list_steps(row["id"])]
    return int(max([row["inserted_at"], *times]))
