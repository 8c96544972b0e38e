"""Write access to the inspection index's SQLite file."""

import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from django_belay._platform import files
from django_belay.contract.names import job_scope
from django_belay.records.reserved import JOB_SIGNALS
from django_belay.storage.journal.files import disk
from django_belay.storage.journal.store.row import JobChanges, TableChanges

from .rows import TABLES, TableRow, job_columns, key_columns
from .statements import script, statement

#: The size at which SQLite's write-ahead log (WAL) is checkpointed into the main file.
CHECKPOINT_BYTES: Final = 16 * 2**20
BUSY_MS: Final = 500
_CONNECTION_USABLE_CODES: Final = frozenset(
    {sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_NOMEM}
)
_TRANSIENT_CODES: Final = _CONNECTION_USABLE_CODES | {
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PERM,
}


class Watermark(NamedTuple):
    """Identifies the journal that an index was built from and the last record it includes."""

    format: int
    store: str
    generation: str
    through: int
    #: The number of the last row of the outbox that it includes.
    cursor: int = 0
    #: The checksum of the last record, which detects a restored backup that reuses its sequence number.
    checksum: int | None = None


def is_transient(error: sqlite3.Error) -> bool:
    """Return whether an error is temporary, such as a full disk or a lock, so the file can be kept."""
    return _result_code(error) in _TRANSIENT_CODES


def is_connection_usable(error: sqlite3.Error) -> bool:
    """Return whether the SQLite connection can still be used after an error."""
    return _result_code(error) in _CONNECTION_USABLE_CODES


def _result_code(error: sqlite3.Error) -> int:
    """Return an error's primary SQLite result code, or ``SQLITE_CORRUPT`` if it has none."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF


def remove(path: Path) -> None:
    """Delete an index's files. The WAL is deleted first so that it is never applied to a new index."""
    for name in (f"{path}-wal", f"{path}-shm", str(path)):
        Path(name).unlink(missing_ok=True)


def _make_private(path: Path) -> None:
    """Create the file if needed and restrict it to the current user. A symlink is replaced, not followed."""
    if path.is_symlink():
        remove(path)
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | files.OPEN_FLAGS, 0o600))
        disk.inherit_user(path)  # SQLite does the same for its other files.
    except FileExistsError:
        os.chmod(path, 0o600)  # Opening and closing the file would drop this process's SQLite locks.


def _clamp_int64(value: Any) -> Any:
    return min(max(value, -(2**63)), 2**63 - 1) if type(value) is int else value


class IndexFile:
    """A write connection to the inspection index, which is created if it is missing. Not thread-safe.

    Methods may raise ``sqlite3.Error``. Use ``is_transient()`` to decide whether to retry or rebuild.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        _make_private(path)
        self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            self._set_up()
            self._fingerprint = self._read_fingerprint()
        except BaseException:
            self._connection.close()
            raise

    def _set_up(self) -> None:
        for pragma in (
            "secure_delete = ON",  # Erased payloads must not stay in free space.
            f"busy_timeout = {BUSY_MS}",
            "journal_mode = WAL",
            "synchronous = NORMAL",
            "wal_autocheckpoint = 0",
            f"journal_size_limit = {CHECKPOINT_BYTES}",
            "cache_size = -16384",
        ):
            self._connection.execute(f"PRAGMA {pragma}").fetchall()

    def close(self) -> None:
        """Close the connection, ignoring SQLite errors."""
        with suppress(sqlite3.Error):
            self._connection.close()

    def check_integrity(self) -> bool:
        """Return whether the file passes SQLite's quick integrity check, which reads the entire file."""
        result = self._connection.execute("PRAGMA quick_check(1)").fetchone()
        return bool(result == ("ok",))

    @property
    def is_in_place(self) -> bool:
        """Whether the open file is still at its path, rather than deleted or replaced."""
        return self.path.exists() and os.stat(self.path).st_ino == self._fingerprint[0]

    @property
    def is_untouched(self) -> bool:
        """Whether the file is free of outside modifications, which SQLite's page cache could hide."""
        return self._read_fingerprint() == self._fingerprint

    def _read_fingerprint(self) -> tuple[int, ...]:
        """Return the inode, size, modification time and SQLite data version, to detect outside writes.

        This connection changes the main file only during a checkpoint.
        """
        stat = os.stat(self.path)
        (version,) = self._connection.execute("PRAGMA data_version").fetchone()
        return stat.st_ino, stat.st_size, stat.st_mtime_ns, version

    def read_watermark(self) -> Watermark | None:
        """Return the journal position that the index has reached, or ``None`` if it has not been built."""
        try:
            row = self._connection.execute(statement("read_mark")).fetchone()
        except sqlite3.OperationalError as error:
            if "no such" in str(error):
                return None
            raise
        return None if row is None else Watermark(*row[1:7])  # A later format may have more columns.

    def count_jobs(self) -> int:
        return int(self._connection.execute(statement("count_jobs")).fetchone()[0])

    @property
    def wal_bytes(self) -> int:
        """The size of SQLite's write-ahead log in bytes."""
        try:
            return os.stat(f"{self.path}-wal").st_size
        except FileNotFoundError:
            return 0

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block in a write transaction, rolling back if it raises."""
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            raise

    def recreate_tables(self) -> None:
        """Drop all existing tables and create empty ones."""
        tables = self._connection.execute(
            "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
        ).fetchall()
        for (name,) in tables:
            quoted = name.replace('"', '""')
            self._connection.execute(f'DROP TABLE "{quoted}"')
        for sql in script("schema"):
            self._connection.execute(sql)

    def create_indexes(self, after_each: Callable[[], None]) -> None:
        """Create the SQL indexes that are missing. Call this after loading the rows."""
        for sql in script("lookups"):
            self._connection.execute(sql)
            after_each()

    def write_watermark(self, mark: Watermark) -> None:
        """Record the journal position that the index reaches when the current transaction commits."""
        self._connection.execute(statement("put_mark"), mark)

    def write(self, jobs: JobChanges, tables: TableChanges) -> None:
        """Insert, update and delete the changed rows. Ignore the tables that the index doesn't have."""
        self._upsert("put_jobs", [job_columns(row) for row in jobs.values() if row is not None])
        for table in tables.keys() & TABLES:
            self._write_table(table, tables[table])
        if deletions := [(job_id,) for job_id, row in jobs.items() if row is None]:
            for name in ("drop_jobs", "drop_steps_of_jobs", "drop_events_of_jobs"):
                self._connection.executemany(statement(name), deletions)
            signals = ((job_scope(job_id), name) for (job_id,) in deletions for name in JOB_SIGNALS)
            self._connection.executemany(statement("drop_signals"), signals)

    def _write_table(self, table: str, rows: Mapping[str, TableRow | None]) -> None:
        upserts, deletions = [], []
        for key, row in rows.items():
            if row is None or (table == "queues" and row["opts"] is None):  # The queue has only a pause flag.
                deletions.append(key_columns(table, key))
            else:
                # A queue's or schedule's key is its name.
                upserts.append(TABLES[table]({"name": key, **row}))
        self._upsert(f"put_{table}", upserts)
        self._connection.executemany(statement(f"drop_{table}"), deletions)

    def _upsert(self, name: str, rows: list[list[Any]]) -> None:
        try:
            self._connection.executemany(statement(name), rows)
        except OverflowError:
            # A journal written by another program may contain integers that are too large for SQLite.
            self._connection.executemany(statement(name), [tuple(map(_clamp_int64, row)) for row in rows])

    def checkpoint(self) -> bool:
        """Checkpoint and truncate the write-ahead log. Return ``False`` if a reader blocked it."""
        busy, _, _ = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        self._fingerprint = self._read_fingerprint()
        return not busy
