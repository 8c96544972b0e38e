"""Apply the writes of application code exactly once, whether they come directly or from an outbox.

Each write has a sender and a request number. The journal stores the latest number and result of each sender in the
same transaction as the write, and so recognizes a write that arrives both directly and as a row.

An outbox is a chain of rows in a database, each with a number and the number of the row before it. The journal
stores a cursor for each chain, also in the transaction of a row's write. With a cursor of 20:

=====  ===========  ==========================================================================================
Row    Predecessor  Meaning
=====  ===========  ==========================================================================================
20     10           The row has been delivered already, and is skipped.
30     20           The row is the next one, and is applied.
30     10           The database was restored and lost row 20. Jobs newer than row 10 are frozen first.
40     30           The journal was restored, and row 30 has since been deleted. The loss is reported first.
=====  ===========  ==========================================================================================

A row's sender has committed, so an error cannot be raised to it. The error is stored as a *rejected write*
instead, and the cursor moves on.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, cast

from django_belay.contract.actions import Action, Unfreeze
from django_belay.contract.job import JSON
from django_belay.exceptions import JournalError, StorageError
from django_belay.records.deadlines import is_overdue
from django_belay.records.key_conflicts import without_caller
from django_belay.records.reserved import GAP, MERGED_SCOPE, REJECTED_SCOPE
from django_belay.storage.base import Inserted, NewStep, Storage
from django_belay.storage.base.declarations import read, write
from django_belay.storage.base.writes import Enqueue, Entry, RecordStep, Write
from django_belay.utils.log import get_logger

from . import responses
from .operations import Operations, atomic, locked
from .restored import freeze_newer_jobs, list_marked, release_keys, remove_mark
from .steps import add_steps
from .timestamps import floor_ms
from .transaction import Transaction
from .transitions import signal_key, write_signal

logger = get_logger("django_belay.journal")

# The cursors are stored as a response that never expires.
_CURSORS: Final = "outbox"
_NEVER_MS: Final = 2**53
#: The refusals after which a write is tried again, instead of being rejected.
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
    #: When the store was last restored without its database, or 0.
    restored_at_ms = 0

    @write(repeatable=True)
    def apply_direct(self, entry: Entry, *, is_late: bool, now: datetime) -> tuple[JSON, bool]:
        """Apply a write unless it has been applied. Return its packed result and whether it needs a row.

        A write that has changed anything needs one for a restored journal. This journal has its result, and so will
        skip the row.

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
        result = self._write("write", now, apply)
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
            # These are separate transactions, so that they stay in effect if the write is rejected.
            self._transact("freeze", now, partial(self._check_chain, chain, start, row))
            self._release_keys(change, now)
            try:
                if isinstance(change, RecordStep):
                    self._insert_early(change.job_id, rows)
                    self._transact("write", now, partial(self._mark_gap, change, row.at))
                at = row.at if _has_time_of_call(change) else now
                self._transact("write", at, partial(self._deliver, chain, start, row))
            except Exception as error:
                if isinstance(error, JournalError) and error.refusal in _TEMPORARY:
                    raise
                self._transact("write", now, partial(self._deliver, chain, start, row, error=error))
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
    def resolve_frozen(self, txn: Transaction, action: Action, *, limit: int, now: datetime) -> list[bool]:
        """Apply an action to some of the jobs that a restore has frozen, and return for each whether it was applied.

        An overdue job is not unfrozen, because its deadline would cancel it. It stays frozen like any other.
        """
        marked = list_marked(self.memory)[:limit]
        for job_id in marked:
            remove_mark(txn, job_id)
        rows = filter(None, map(txn.find, marked)) if isinstance(action, Unfreeze) else ()
        overdue = {row["id"] for row in rows if row["state"] == "paused" and is_overdue(row["meta"], now)}
        cast(Storage, self._join(txn)).control(action, [pk for pk in marked if pk not in overdue], now=now)
        return [pk not in overdue for pk in marked]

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

    def _mark_gap(self, change: RecordStep, at: datetime, txn: Transaction) -> None:
        """Mark a job whose step comes back after a restore. Its other records from that time have no rows.

        The step is either older than ``belay_journal restore``, or belongs to a job that has never started.
        """
        job = txn.find(change.job_id)
        if job is None or not (floor_ms(at) < self.restored_at_ms or job["started_at"] is None):
            return
        names = self.memory.get_step_keys(change.job_id)
        if change.step.name not in names and GAP not in names:
            add_steps(txn, change.job_id, [NewStep(name=GAP, value=b"null")])
            txn.is_new_work = False

    def _apply_once(self, entry: Entry, txn: Transaction) -> None:
        if not _was_applied(txn, entry):
            _store_result(txn, entry, self._run(txn, entry, is_late=True))
        txn.is_new_work = False

    def _release_keys(self, change: Write | None, now: datetime) -> None:
        """Take an enqueue's unique keys from any jobs that a restore has frozen."""
        if not isinstance(change, Enqueue):
            return
        keys = [job.unique_key for job in change.jobs if job.unique_key]
        if keys:
            self._transact("freeze", now, partial(release_keys, keys))

    def _check_chain(self, chain: str, start: int, row: OutboxRow, txn: Transaction) -> None:
        """Act on a restore of the database or the journal, if a row does not follow the cursor."""
        cursor = self.read_cursors().get(chain, start)
        database_lacks_rows = row.previous_seq < cursor < row.seq
        journal_lacks_rows = cursor < row.previous_seq
        if database_lacks_rows:
            backup_ms = floor_ms(row.previous_at) if row.previous_at else 0
            freeze_newer_jobs(txn, backup_ms)
        elif journal_lacks_rows:
            _reject(txn, f"before/{row.seq}", "reading the outbox", StorageError(_LOST))

    def _deliver(
        self, chain: str, start: int, row: OutboxRow, txn: Transaction, *, error: Exception | None = None
    ) -> None:
        """Apply a row's write, or reject it with the ``error`` of an earlier try, and move the cursor past it."""
        cursors = self.read_cursors()
        if row.seq <= cursors.get(chain, start):
            return
        entry = row.entry
        if entry is None:
            if row.error:  # The row could not be decoded.
                _reject(txn, str(row.seq), "reading the outbox", StorageError(row.error))
        elif error is not None:
            _reject(txn, entry.key, str(entry.write), error)
        else:
            self._apply_once(entry, txn)
        txn.is_new_work = False  # The caller has committed, so this may use the reserve of disk space.
        txn.put(responses.TABLE, _CURSORS, {"at": _NEVER_MS, "chains": {**cursors, chain: row.seq}})

    def _run(self, txn: Transaction, entry: Entry, *, is_late: bool) -> Any:
        """Return a write's result. To save space, that of an enqueue is ``None`` if it is as expected."""
        stored = _find_response(txn, entry.sender, entry.request)
        if stored is not None:
            return responses.unpack(stored["answer"])
        change: Any = entry.write
        if isinstance(getattr(change, "target", None), int):
            change = replace(change, target=txn.resolve(change.target))
        if is_late and isinstance(change, Enqueue):
            change = replace(change, jobs=without_caller(change.jobs))
        result = change.run(cast(Storage, self._join(txn)), txn.now)
        if isinstance(change, RecordStep):
            _mark_started(txn, change.job_id)
        if not isinstance(change, Enqueue):
            return result
        if is_late and not change.is_debounced:
            _redirect_duplicates(txn, change.ids, result)
        is_as_expected = result == change.list_results(duplicate=False)
        return None if is_as_expected else result


def _has_time_of_call(change: Write | None) -> bool:
    """Return whether a row's write is dated at its call, as on PostgreSQL, rather than at its delivery."""
    if change is None or not change.joins:
        return False
    # The delay of a debounced job starts after the commit.
    return not (isinstance(change, Enqueue) and change.is_debounced)


def _mark_started(txn: Transaction, job_id: int) -> None:
    """Mark a job that has a step as started, because a worker doesn't read the history of a first run.

    The mark is missing if the journal was restored from a backup that is older than the run.
    """
    row = txn.get(job_id)
    if row["started_at"] is None:
        txn.edit(row)["started_at"] = row["inserted_at"]


def _redirect_duplicates(txn: Transaction, reserved_ids: Sequence[int], results: Sequence[Inserted]) -> None:
    """Make the reserved ID of each duplicate lead to the existing job. The caller may have stored that ID."""
    for reserved_id, inserted in zip(reserved_ids, results, strict=True):
        if inserted.duplicate:
            write_signal(txn, MERGED_SCOPE, str(reserved_id), inserted.job_id)


def _find_response(txn: Transaction, sender: str, request: int) -> Mapping[str, Any] | None:
    """Return the stored response to a write, unless a later write of its sender has replaced it."""
    stored = txn.table_row(responses.TABLE, sender)
    return stored if stored and stored["request"] == request else None


def _was_applied(txn: Transaction, entry: Entry) -> bool:
    """Return whether a write has been applied. A sender makes one write at a time, with ascending numbers."""
    stored = txn.table_row(responses.TABLE, entry.sender)
    return stored is not None and stored["request"] >= entry.request


def _read_result(txn: Transaction, sender: str, request: int) -> tuple[JSON, JSON]:
    stored = _find_response(txn, sender, request)
    if stored is not None:
        return stored["answer"], None
    rejected = txn.table_row("signals", signal_key(REJECTED_SCOPE, f"{sender}/{request}"))
    if rejected:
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
