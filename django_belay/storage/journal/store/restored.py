"""Freeze the jobs that are newer than a restored database, because the rows that they refer to may be gone."""

from __future__ import annotations

from django_belay.contract.names import is_reserved, job_scope, workflow_scope
from django_belay.contract.outcome import Changes
from django_belay.records.debounce import current_key, is_debounced, is_next
from django_belay.records.messages import Inbox
from django_belay.records.reserved import INBOX_SCOPE, RESTORED_SCOPE
from django_belay.utils.log import get_logger

from .memory import Memory
from .row import Row, row_to_job
from .transaction import Transaction
from .transitions import change, signal_key, write_signal

logger = get_logger("django_belay.journal")


def freeze_newer_jobs(txn: Transaction, since_ms: int) -> None:
    """Freeze the unfinished jobs that got arguments, a signal, a message or a step after this time."""
    rows = [row for row in txn.indexes.open.values() if _get_last_change(txn.memory, row) > since_ms]
    # A debounced job that is held cannot be frozen, so freeze the job that it waits for.
    keys = (current_key(key) for row in rows if is_next(key := row["unique_key"]))
    for row in rows + [txn.get(job_id) for key in keys if (job_id := txn.find_key_holder(key))]:
        if (state := row["state"]) != "paused":  # A job that an operator has frozen must stay frozen.
            write_signal(txn, RESTORED_SCOPE, str(row["id"]), None)
        if state not in ("held", "paused"):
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


def count_frozen(memory: Memory) -> int:
    """Return how many of these jobs are still frozen."""
    job_ids = (int(key.partition("\0")[2]) for key in memory.state.signals.list_keys(RESTORED_SCOPE))
    return sum(memory.get_state(job_id) == "paused" for job_id in job_ids)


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
    if is_debounced(row["unique_key"]):  # Its last call came before it was due.
        times.append(row["ready_at"] or 0)
    times += [step["inserted_at"] for _, step in memory.list_steps(row["id"])]
    return int(max([row["inserted_at"], *times]))
