"""Apply the writes of application code exactly once, whether they come directly or from an outbox.

An outbox is a chain of rows in a database, each with a number and the number of the row before it. The journal
stores a cursor for each chain in the same transaction as a row's write. If a new row's predecessor is before
the cursor, the database was restored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, cast

from django_belay.contract.actions import Action
from django_belay.contract.job import JSON
from django_belay.exceptions import JournalError, StorageError
from django_belay.records.reserved import MERGED_SCOPE, REJECTED_SCOPE
from django_belay.storage.base import Storage
from django_belay.storage.base.marks import read, write
from django_belay.storage.base.writes import Enqueue, Entry, RecordStep, Write
from django_belay.utils.log import get_logger

from . import responses
from .operations import Operations, atomic, locked
from .restored import freeze_newer_jobs, list_marked, release_keys, remove_mark
from .timestamps import floor_ms
from .transaction import Transaction
from .transitions import signal_key, write_signal

logger = get_logger("django_belay.journal")

# The cursors are stored as a response that never expires, which earlier releases also keep.
_CURSORS: Final = "outbox"
_NEVER_MS: Final = 2**53
_TEMPORARY: Final = ("insufficient_space", "mutation_not_admitted")
_LOST: Final = (
    "Some writes are lost, because their rows were deleted from the outbox before this journal got them."
)


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A committed row. One without an entry or an ``error`` only marks a moment in the database's history."""

    seq: int
    at: datetime
    previous_seq: int
    previous_at: datetime | None
    entry: Entry | None
    error: str | None


class OutboxOperations(Operations):
    @write(repeatable=True)
    def apply_entry(self, entry: Entry, *, is_late: bool, now: datetime) -> JSON:
        """Apply a write unless it has been applied, and return its packed result.

        Args:
            is_late: The call has already returned, with the IDs of its jobs.
        """

        def apply(txn: Transaction) -> JSON:
            result = self._run(txn, entry, is_late=is_late)
            self.capacity.check_inserts(txn)
            if not txn.is_empty:
                _store_result(txn, entry, result)
            return responses.pack(result)

        self._release_keys(entry.write, now)
        return self._write("write", now, apply)

    @write(repeatable=True)
    def apply_direct(self, entry: Entry, *, is_late: bool, now: datetime) -> tuple[JSON, bool]:
        """Call ``apply_entry()``, and also return whether the write needs a row for a restored journal.

        It does if it has changed anything. This journal then has its result, and so will skip the row.
        """
        result = self.apply_entry(entry, is_late=is_late, now=now)
        with self.journal.lock:
            return result, _was_applied(Transaction(self.memory, "read", now), entry)

    @read()
    def read_cursors(self) -> Mapping[str, int]:
        """Return the number of the last delivered row of each chain."""
        with self.journal.lock:
            return dict(self.memory.table(responses.TABLE).get(_CURSORS, {}).get("chains", {}))

    @write(repeatable=True)
    def deliver_rows(self, chain: str, rows: Sequence[OutboxRow], *, start: int, now: datetime) -> None:
        """Apply the rows that follow a chain's cursor, or that follow ``start`` if it has none.

        Raises:
            JournalError: The journal cannot be written. The remaining rows must be delivered again.
        """
        for row in rows:
            change = row.entry.write if row.entry else None
            # The delay of a debounced job starts after the commit.
            joins = change and change.joins and not (isinstance(change, Enqueue) and change.is_debounced)
            deliver = partial(self._deliver, chain, start, row)
            self._transact("freeze", now, partial(self._check_chain, chain, start, row))
            self._release_keys(change, now)
            try:
                if isinstance(change, RecordStep):
                    self._insert_early(change.job_id, rows)
                self._transact("write", row.at if joins else now, partial(deliver, None))
            except Exception as error:
                if isinstance(error, JournalError) and error.refusal in _TEMPORARY:
                    raise
                self._transact("write", now, partial(deliver, error))
        self._wait()

    @read()
    @locked
    def read_results(self, txn: Transaction, writes: Sequence[tuple[str, int]]) -> list[tuple[JSON, JSON]]:
        """Return the packed result of each delivered write, and its encoded error if it was rejected.

        Args:
            writes: The sender and the request number of each write.
        """
        return [_read_result(txn, sender, request) for sender, request in writes]

    @write(repeatable=True)
    @atomic("adopt")
    def resolve_frozen(self, txn: Transaction, action: Action, *, limit: int, now: datetime) -> int:
        """Apply an action to some of the jobs that a restore has frozen, and return how many."""
        marked = list_marked(self.memory)[:limit]
        for job_id in marked:
            remove_mark(txn, job_id)
        cast(Storage, self._join(txn)).control(action, marked, now=now)
        return len(marked)

    def _insert_early(self, job_id: int, rows: Sequence[OutboxRow]) -> None:
        """Apply the enqueue of a job that a restored journal lacks, before a step whose row came first.

        An enqueue outside a transaction adds its row last, when a worker may already have run the job.
        """
        with self.journal.lock:
            if self.memory.has(job_id):
                return
        for row in rows:
            if row.entry and isinstance(row.entry.write, Enqueue) and job_id in row.entry.write.ids:
                self._transact("write", row.at, partial(self._apply_once, row.entry))

    def _apply_once(self, entry: Entry, txn: Transaction) -> None:
        if not _was_applied(txn, entry):
            _store_result(txn, entry, self._run(txn, entry, is_late=True))
        txn.is_new_work = False

    def _release_keys(self, change: Write | None, now: datetime) -> None:
        if isinstance(change, Enqueue) and (
            keys := [job.unique_key for job in change.jobs if job.unique_key]
        ):
            self._transact("freeze", now, partial(release_keys, keys))

    def _check_chain(self, chain: str, start: int, row: OutboxRow, txn: Transaction) -> None:
        cursor = self.read_cursors().get(chain, start)
        if row.previous_seq < cursor < row.seq:
            freeze_newer_jobs(txn, floor_ms(row.previous_at) if row.previous_at else 0)
        elif cursor < row.previous_seq:
            _reject(txn, f"before/{row.seq}", "reading the outbox", StorageError(_LOST))

    def _deliver(
        self, chain: str, start: int, row: OutboxRow, error: Exception | None, txn: Transaction
    ) -> None:
        cursors, entry = self.read_cursors(), row.entry
        if row.seq <= cursors.get(chain, start):
            return
        if entry is None:
            if row.error:
                _reject(txn, str(row.seq), "reading the outbox", StorageError(row.error))
        elif error is not None:
            _reject(txn, entry.key, str(entry.write), error)
        else:
            self._apply_once(entry, txn)
        txn.is_new_work = False  # The caller has committed.
        txn.put(responses.TABLE, _CURSORS, {"at": _NEVER_MS, "chains": {**cursors, chain: row.seq}})

    def _run(self, txn: Transaction, entry: Entry, *, is_late: bool) -> Any:
        """Return a write's result. To save space, that of an enqueue is ``None`` if it is as expected."""
        if (stored := txn.table_row(responses.TABLE, entry.sender)) and stored["request"] == entry.request:
            return responses.unpack(stored["answer"])
        change: Any = entry.write
        if isinstance(getattr(change, "target", None), int):
            change = replace(change, target=txn.resolve(change.target))
        result = change.run(cast(Storage, self._join(txn)), txn.now)
        if isinstance(change, RecordStep) and (row := txn.get(change.job_id))["started_at"] is None:
            # The journal is older than the run, and a worker doesn't read the history of a job's first run.
            txn.edit(row)["started_at"] = row["inserted_at"]
        if not isinstance(change, Enqueue):
            return result
        if is_late and not change.is_debounced:
            for job_id, inserted in zip(change.ids, result, strict=True):
                if inserted.duplicate:  # The caller may have stored the ID.
                    write_signal(txn, MERGED_SCOPE, str(job_id), inserted.job_id)
        return None if result == change.list_results(duplicate=False) else result


def _was_applied(txn: Transaction, entry: Entry) -> bool:
    """Return whether a write has been applied. A sender makes one write at a time, with ascending numbers."""
    stored = txn.table_row(responses.TABLE, entry.sender)
    return stored is not None and stored["request"] >= entry.request


def _read_result(txn: Transaction, sender: str, request: int) -> tuple[JSON, JSON]:
    if (stored := txn.table_row(responses.TABLE, sender)) and stored["request"] == request:
        return stored["answer"], None
    if rejected := txn.table_row("signals", signal_key(REJECTED_SCOPE, f"{sender}/{request}")):
        return None, rejected["payload"]["error"]
    return None, ["StorageError", "The journal no longer has the result of this write.", {}]


def _store_result(txn: Transaction, entry: Entry, result: Any) -> None:
    # A late write has the time of its call, but its result must be kept from now.
    at = max(txn.now_ms, floor_ms(datetime.now(UTC)))
    txn.put(responses.TABLE, entry.sender, responses.build_row(entry.request, result, at=at))


def _reject(txn: Transaction, name: str, description: str, error: Exception) -> None:
    attributes = {key: value for key, value in vars(error).items() if isinstance(value, str | int | None)}
    encoded = [type(error).__name__, str(error), attributes]
    write_signal(txn, REJECTED_SCOPE, name, {"write": description, "error": encoded})
    logger.error("The journal rejected a committed write. Error while %s: %s", description, error)
