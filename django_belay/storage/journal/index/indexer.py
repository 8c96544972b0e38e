"""The background thread in the journal owner that keeps the inspection index up to date.

The journal never reads the index, so a failure here does not stop jobs. Changes are buffered until they can
be written. An index that is corrupt, belongs to another journal or is out of sync is rebuilt.
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from django_belay.storage.journal.store.row import JobChanges, TableChanges
from django_belay.storage.journal.store.store import JournalStore
from django_belay.utils.log import get_logger

from .build import CHUNK, TABLE_CHUNK, get_position, populate_index
from .file import CHECKPOINT_BYTES, IndexFile, Watermark, is_connection_usable, is_transient, remove
from .pending import REREAD, PendingChanges

logger = get_logger("django_belay.journal")

_DURABLE_POLL_S: Final = 0.002
_IDLE_S: Final = 1.0
#: The delay before indexing a change, so that the client that made it gets its response first.
_WRITE_DELAY_S: Final = 0.02
#: The time allowed for the final write, which delays the next owner. On timeout, that owner rebuilds.
_CLOSE_TIMEOUT_S: Final = 1.0
#: The minimum time between transactions.
_INTERVAL_S: Final = 0.25
#: The initial delay after a failure. It doubles up to ``_MAX_RETRY_S``.
_RETRY_S: Final = 1.0
_MAX_RETRY_S: Final = 30.0
#: The free disk space below which indexing pauses. The journal itself needs 64 MiB.
_RESERVE_BYTES: Final = 128 * 2**20
#: The write-ahead log size at which indexing pauses if a reader is blocking checkpoints.
_WAL_BYTES: Final = 128 * 2**20
#: The time to wait for that reader before replacing the index with a new file.
_READER_TIMEOUT_S: Final = 60.0


class _Stopped(Exception):
    """Indexing must stop because the journal is closing or can no longer be written."""


class _RetryLater(Exception):
    """The index is temporarily unwritable. The message gives the reason."""


class Indexer:
    """Copies a journal's changes to its inspection index in a background thread.

    Start the indexer before the first write to the store, and close it before closing the store.
    """

    def __init__(self, store: JournalStore, path: Path) -> None:
        self._store = store
        self._path = path
        self._pending = PendingChanges()
        self._stop = threading.Event()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="belay-index", daemon=True)
        self._file: IndexFile | None = None
        #: The watermark that the file must have to be reused. Any other value triggers a rebuild.
        self._watermark: Watermark
        self._busy_since: float | None = None
        self._blocked_since: float | None = None
        self._next_checkpoint_at = 0.0
        self._is_current = False
        self._retry_s = _RETRY_S
        self._last_error: str | None = None
        self._close_deadline = float("inf")

    def start(self) -> None:
        """Subscribe to the store's changes, provide ``store.index_lag`` and start the thread."""
        with self._store.journal.lock:
            self._unsubscribe = self._store.watch(self._on_change)
            self._watermark = get_position(self._store)
            # Refresh running jobs, whose lease details may exist only in memory.
            running = self._store.memory.indexes.running
            stale = {job_id: REREAD for job_ids in running.values() for job_id in job_ids}
            # Remove jobs that were already pruned, because pruning does not advance the sequence number.
            if changes := stale | dict.fromkeys(self._store.memory.finished.list_pruned()):
                self._pending.add_changes(changes, {})
        self._wake.set()
        self._store.index_lag = self.lag_s
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, waiting up to two seconds for it to write pending changes and close the file."""
        self._close_deadline = time.monotonic() + _CLOSE_TIMEOUT_S
        self._stop.set()
        self._wake.set()
        self._thread.join(2 * _CLOSE_TIMEOUT_S)
        self._unsubscribe()

    def lag_s(self) -> float:
        """Return the age in seconds of the oldest change that is not yet visible in the index."""
        timestamps = [at for at in (self._busy_since, self._pending.since) if at is not None]
        return time.monotonic() - min(timestamps) if timestamps else 0.0

    def _on_change(self, sequence: int, rows: JobChanges, tables: TableChanges) -> None:
        self._pending.add_changes(rows, tables, self._store.journal.last_size if sequence else 0)
        if not self._wake.is_set():
            self._wake.set()

    def _run(self) -> None:
        journal = self._store.journal
        try:
            while not (self._stop.is_set() or journal.closed or journal.tail.poisoned):
                self._run_until_error()
        finally:
            self._close_file()

    def _run_until_error(self) -> None:
        """Open the index and write changes until the indexer stops or an error occurs."""
        try:
            file = self._open()
            while not self._stop.is_set():
                self._run_iteration(file)
            self._write_pending(file)
            file.checkpoint()
        except _Stopped:
            pass
        except _RetryLater as reason:
            self._pause(str(reason))
        except sqlite3.Error as error:
            if not is_transient(error):
                self._discard_file(f"the file is corrupt ({error})")
            elif not is_connection_usable(error):
                self._close_file()
            self._pause(str(error))
        except OSError as error:
            self._close_file()
            self._pause(str(error))
        except Exception as error:
            if self._last_error != repr(error):
                logger.exception("Could not update the inspection index %s.", self._path)
            self._close_file()
            self._pause(repr(error))

    def _run_iteration(self, file: IndexFile) -> None:
        """Wait for changes, write them in one transaction, then sleep for the rest of the interval."""
        if self._wake.wait(_IDLE_S):
            self._stop.wait(_WRITE_DELAY_S)
        self._wake.clear()
        if not file.is_in_place:
            self._close_file()
            raise _RetryLater("the index file was deleted or replaced")
        if not file.is_untouched:
            self._discard_file("the file was modified by another writer")
            raise _RetryLater("the index file must be rebuilt")
        started = time.monotonic()
        self._limit_wal_size(file)
        self._write_pending(file)
        self._last_error, self._retry_s = None, _RETRY_S
        self._stop.wait(max(_INTERVAL_S - (time.monotonic() - started), 0.0))

    def _pause(self, reason: str) -> None:
        """Wait before retrying, with exponential backoff. Log the reason unless it is unchanged."""
        if self._last_error != reason:
            self._last_error = reason
            logger.warning(
                "Updates of the inspection index %s are paused and will be retried: %s. Jobs are not affected. "
                "If this persists, check the disk's free space and close other programs that use the file.",
                self._path, reason,
            )  # fmt: skip
        self._stop.wait(self._retry_s)
        self._wake.set()
        self._retry_s = min(self._retry_s * 2, _MAX_RETRY_S)

    def _discard_file(self, reason: str) -> None:
        logger.warning("Rebuilding the inspection index %s: %s", self._path, reason)
        self._close_file()
        remove(self._path)

    def _close_file(self) -> None:
        self._is_current = False
        if self._file is not None:
            self._file.close()
            self._file = None

    def _open(self) -> IndexFile:
        """Open and return the index file, rebuilding it if it is corrupt or out of sync."""
        if self._file is None:
            if not self._path.exists():
                remove(self._path)  # Delete any WAL left behind by the missing file.
            self._file = IndexFile(self._path)
            if not self._file.check_integrity():
                self._discard_file("the file is corrupt")
                self._file = IndexFile(self._path)
        if not self._is_current:
            if self._file.read_watermark() != self._watermark:
                self._build(self._file)
            self._is_current = True
        return self._file

    def _build(self, file: IndexFile) -> None:
        """Rebuild the index in one transaction. Readers see the old contents until it commits."""
        started = self._busy_since = time.monotonic()
        self._check_space()
        if file.read_watermark() is None:
            with file.transaction():
                file.recreate_tables()  # Let readers see empty tables instead of errors during the first build.
        with self._store.journal.lock:
            self._pending = PendingChanges()
            mark = get_position(self._store)
        with file.transaction():
            populate_index(file, self._store, between_chunks=self._check_stop)
            self._commit_watermark(file, mark)
        self._watermark = mark
        self._busy_since = None
        logger.info("Built the inspection index in %.1f seconds.", time.monotonic() - started)

    def _check_stop(self) -> None:
        if self._stop.is_set():
            raise _Stopped

    def _write_pending(self, file: IndexFile) -> None:
        """Write all pending changes in one transaction, committing once they are durable in the journal."""
        with self._store.journal.lock:
            batch, self._pending = self._pending, PendingChanges()
            mark = get_position(self._store)
            self._busy_since = batch.since
        if batch.is_empty and mark == self._watermark:
            self._busy_since = None
            return
        try:
            self._check_space()
            with file.transaction():
                for jobs, tables in self._iter_changes(batch):
                    file.write(jobs, tables)
                    if time.monotonic() > self._close_deadline:
                        raise _Stopped
                self._commit_watermark(file, mark)
        except BaseException:
            with self._store.journal.lock:
                batch.merge(self._pending)
                self._pending = batch
            raise
        self._watermark = mark
        self._busy_since = None

    def _iter_changes(self, batch: PendingChanges) -> Iterator[tuple[JobChanges, TableChanges]]:
        """Yield pending changes in chunks, reading rows that were not buffered from the store."""
        jobs = iter(batch.jobs.items())
        while chunk := dict(islice(jobs, CHUNK * 4)):
            reread_ids = [job_id for job_id, row in chunk.items() if row is REREAD]
            for start in range(0, len(reread_ids), CHUNK):
                with self._store.journal.lock:
                    chunk |= {
                        job_id: self._store.memory.find(job_id)
                        for job_id in reread_ids[start : start + CHUNK]
                    }
            yield chunk, {}
        for table, rows in batch.tables.items():
            keys = iter(sorted(rows))  # This order reads each job's history only once.
            while changed := {key: rows[key] for key in islice(keys, TABLE_CHUNK)}:
                if reread := [key for key, row in changed.items() if row is REREAD]:
                    with self._store.journal.lock:
                        changed |= {key: self._store.memory.table(table).get(key) for key in reread}
                yield {}, {table: changed}

    def _commit_watermark(self, file: IndexFile, mark: Watermark) -> None:
        """Write the watermark once the journal is durable, so readers never see data a crash could undo."""
        journal = self._store.journal
        generation, sequence = self._store.durable_sequence()
        while journal.durable_sequence < sequence and self._store.durable_sequence()[0] == generation:
            if journal.closed or journal.tail.poisoned:
                raise _Stopped
            time.sleep(_DURABLE_POLL_S)  # The threads waiting on the pending batch will write it.
        file.write_watermark(mark)

    def _check_space(self) -> None:
        stats = os.statvfs(self._path.parent)
        if stats.f_bavail * stats.f_frsize < _RESERVE_BYTES:
            raise _RetryLater("the file system is nearly full")

    def _limit_wal_size(self, file: IndexFile) -> None:
        """Checkpoint a large write-ahead log. Pause indexing if it is full and a reader blocks this."""
        size, now = file.wal_bytes, time.monotonic()
        if size < min(CHECKPOINT_BYTES, _WAL_BYTES):
            self._blocked_since = None
            return
        if size < _WAL_BYTES and now < self._next_checkpoint_at:
            return
        if file.checkpoint():
            self._blocked_since = None
            return
        self._next_checkpoint_at = now + _RETRY_S
        if size >= _WAL_BYTES:
            self._wait_for_reader(now)

    def _wait_for_reader(self, now: float) -> None:
        if self._blocked_since is None:
            self._blocked_since = now
        if now - self._blocked_since >= _READER_TIMEOUT_S:
            self._blocked_since = None
            self._discard_file("a reader has held a transaction open for too long")
        raise _RetryLater("a reader's open transaction is blocking the SQLite checkpoint")


def start_index(store: JournalStore, path: Path) -> Indexer:
    """Start and return a background indexer for a store. Close the indexer before closing the store."""
    indexer = Indexer(store, path)
    indexer.start()
    return indexer
