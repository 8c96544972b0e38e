"""Export and import for the journal backend. See :mod:`django_belay.storage.transfer`."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from operator import itemgetter
from typing import Any, Final

from django_belay.exceptions import StorageError
from django_belay.storage.journal.state.store_state import MAX_JOB_ID
from django_belay.storage.journal.state.tables import find_signal_job
from django_belay.storage.transfer import (
    TABLES,
    TIMESTAMP_COLUMNS,
    Row,
    encode_column,
    job_to_row,
    parse_timestamp,
)

from . import transitions
from .caps import usage_key
from .memory import rate_key
from .row import check_numbers, check_payloads, row_to_job
from .store import JournalStore
from .timestamps import ceil_ms, floor_ms, to_datetime
from .transaction import Transaction

#: These timestamps are rounded up so that nothing happens early. All others are rounded down.
_DUE_COLUMNS: Final = frozenset({"ready_at", "lease_until"})


class JournalRows:
    """Exports and imports the rows of a store that this process owns. Jobs are imported as extended jobs."""

    def __init__(self, store: JournalStore) -> None:
        self._store = store
        self._memory = store.memory

    def count(self) -> dict[str, int]:
        rows = {table: self._memory.list_ids() if table == "jobs" else self._rows(table) for table in TABLES}
        return {table: sum(1 for _ in rows[table]) for table in TABLES}

    def count_running(self) -> int:
        return sum(row["state"] == "running" for row in self._memory.indexes.open.values())

    def list_live_workers(self, *, since: datetime) -> list[str]:
        """Return an empty list, since no worker can be running while this process has exclusive access."""
        return []

    def dump(self, table: str) -> Iterator[Row]:
        return self._jobs() if table == "jobs" else (_to_exported(table, row) for row in self._rows(table))

    def _jobs(self) -> Iterator[Row]:
        for job_id in sorted(self._memory.list_ids()):
            row = self._memory.find(job_id)
            if row is None:
                raise StorageError(
                    f"Job {job_id} was deleted from the journal at {self._store.journal.path} during the export. "
                    "Stop all processes that use the journal, then export it again."
                )
            yield job_to_row(row_to_job(row))

    def _rows(self, table: str) -> Iterator[Mapping[str, Any]]:
        """Yield a table's rows in order, without those of pruned jobs, which remain until a compaction."""
        if table in ("steps", "events"):
            stored = self._memory.state.steps if table == "steps" else self._memory.state.events
            for job_id in sorted(self._memory.list_ids()):
                yield from sorted((row for _, row in stored.find_rows(job_id)), key=itemgetter("seq"))
            return
        queue_names = {row.name for row in self._store.list_queues()}
        for key, row in Transaction(self._memory, "read", to_datetime(0)).table(table):
            # A signal whose job is unknown is kept, because an import compares the numbers of rows.
            signal_job_id = find_signal_job(key) if table == "signals" else None
            job = None if signal_job_id is None else self._memory.finished.find(signal_job_id)
            if job is not None and job.is_pruned:
                continue
            if table != "queues" or key in queue_names:
                yield {"name": key, **row} if table in _KEYED_BY_NAME else row

    def load(self, table: str, rows: Sequence[Row], *, now: datetime) -> list[str]:
        import_row = self._import_job if table == "jobs" else partial(_import_row, table)

        def import_rows(txn: Transaction) -> None:
            txn.force_extended = True
            for row in rows:
                import_row(txn, row)

        self._store._write("transfer", now, import_rows)
        return []  # The journal was empty.

    def _import_job(self, txn: Transaction, row: Row) -> None:
        job_id = row["id"]
        if not 0 < job_id <= MAX_JOB_ID:
            raise StorageError(
                f"Cannot import job {job_id}. Journal job IDs must be between 1 and {MAX_JOB_ID}. Delete it "
                "in the source storage and export again."
            )
        stored: Any = {**_to_stored("jobs", row), "order": None}
        try:
            check_numbers(stored)
            check_payloads(stored["input"], stored["meta"], stored["errors"])
        except StorageError as error:
            raise StorageError(
                f"Cannot import job {job_id}. Fix or delete it in the source storage. {error}"
            ) from None
        txn.add(stored, self._memory.ids.new_key(job_id))

    def finish(self, *, now: datetime) -> None:
        """Do nothing, because new job IDs are always allocated above the highest imported ID."""


def _import_row(table: str, txn: Transaction, row: Row) -> None:
    """Import one row into an extension table."""
    stored = _to_stored(table, row)
    key = _key(table, stored)
    if table in _KEYED_BY_NAME:
        del stored["name"]
    txn.put(table, key, stored)


#: The tables whose ``name`` column is stored only as the row's key.
_KEYED_BY_NAME: Final = ("queues", "crons", "slots")


def _key(table: str, row: Mapping[str, Any]) -> str:
    if table in ("steps", "events"):
        return f"{row['job_id']}/{row['seq']}"
    if table == "signals":
        return transitions.signal_key(row["scope"], row["name"])
    if table == "rate":
        return rate_key(row["bucket"], row["window_start"])
    if table == "usage":
        return usage_key(row["name"], row["period"], row["key_hash"])
    name: str = row["name"]
    return name


def _to_exported(table: str, row: Mapping[str, Any]) -> Row:
    return {**row, **{name: encode_column(to_datetime(row.get(name))) for name in TIMESTAMP_COLUMNS[table]}}


def _to_stored(table: str, row: Row) -> dict[str, Any]:
    stored = dict(row)
    for name in TIMESTAMP_COLUMNS[table]:
        at = parse_timestamp(row[name])
        stored[name] = None if at is None else ceil_ms(at) if name in _DUE_COLUMNS else floor_ms(at)
    return stored
