"""The background thread in the journal owner that keeps the inspection index up to date.

The journal never reads the index, so a failure here does not stop jobs. Changes are buffered until they can
be written. An index that is behind catches up. One that is corrupt or belongs to another journal is rebuilt.
"""

import sqlite3
import threading
import time
from collections.abc import Iterator
from itertools import batched
from pathlib import Path
from typing import Final

from django_belay._platform import files
from django_belay.storage.journal.store.row import JobChanges, TableChanges
from django_belay.storage.journal.store.store import JournalStore
from django_belay.utils.log import get_logger

from .build import CHUNK, TABLE_CHUNK, find_table_row, get_position, populate_index
from .file import CHECKPOINT_BYTES, IndexFile, Watermark, is_connection_usable, is_transient, remove
from .missed import MissedChanges
from .pending import REREAD, PendingChanges

logger = get_logger("django_belay.journal")

_DURABLE_POLL_S: Final = 0.002
_IDLE_S: Final = 1.0
#: The delay before indexing a change, so that the client that made it gets its response first.
_WRITE_DELAY_S: Final = 0.02
#: The time allowed for finishing a rebuild and the final write, which delays the next owner.
_CLOSE_TIMEOUT_S: Final = 1.0
#: The longest pause between two chunks of a rebuild.
_MAX_YIELD_S: Final = 0.1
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


class _JobsMissing(Exception):
    """The index lacks jobs that an earlier owner pruned and this owner keeps. Pruning writes no record."""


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
        #: The watermark that the file must have when it is reopened.
        self._watermark: Watermark | None = None
        #: ``None`` once the catch-up commits or a rebuild begins. Until then, ``_pending`` has all later changes.
        self._missed: MissedChanges | None = None
        #: The disk space that an unfinished rebuild has needed so far. It is not retried with less.
        self._rebuild_bytes = 0
        self._busy_since: float | None = None
        self._blocked_since: float | None = None
        self._next_checkpoint_at = 0.0
        self._changed_at = self._chunk_started_at = -float("inf")
        self._is_current = False
        self._retry_s = _RETRY_S
        self._last_error: str | None = None
        self._close_deadline = float("inf")

    def start(self) -> None:
        """Subscribe to the store's changes, provide ``store.index_lag`` and start the thread."""
        with self._store.journal.lock:
            self._unsubscribe = self._store.watch(self._on_change)
            self._missed = MissedChanges(self._store)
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
        self._changed_at = time.monotonic()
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
        self._close_file()
        try:
            remove(self._path)
        except files.IN_USE_ERRORS:  # A reader has it open, so rebuild it in place.
            self._missed = self._watermark = None
        else:
            logger.warning("Rebuilding the inspection index %s: %s", self._path, reason)

    def _close_file(self) -> None:
        self._is_current = False
        if self._file is not None:
            self._file.close()
            self._file = None

    def _open(self) -> IndexFile:
        """Open and return the index file, rebuilding it if it is corrupt or cannot catch up."""
        if self._file is None:
            if not self._path.exists():
                remove(self._path)  # Delete any WAL left behind by the missing file.
            self._file = IndexFile(self._path)
            if not self._file.check_integrity():
                self._discard_file("the file is corrupt")
                self._file = IndexFile(self._path)
        if not self._is_current:
            if self._catch_up(self._file):
                self._file.create_indexes(self._check_space)  # An earlier release created fewer.
            else:
                self._build(self._file)
            self._is_current = True
        return self._file

    def _catch_up(self, file: IndexFile) -> bool:
        """Write the changes that an earlier owner left out, and return whether the file can be used."""
        if (mark := file.read_watermark()) is None:
            return False
        if self._missed is None:
            return mark == self._watermark
        if (changes := self._missed.find(mark)) is None:
            return False
        with self._store.journal.lock:
            self._pending.add_changes(*changes)
        try:
            self._write_pending(file, check_count=True)
        except _JobsMissing:
            logger.info(
                "Rebuilding the inspection index %s: it lacks jobs that this owner keeps.", self._path
            )
            return False
        self._missed = None
        return True

    def _build(self, file: IndexFile) -> None:
        """Rebuild the index in one transaction. Readers see the old contents until it commits."""
        started = self._busy_since = self._chunk_started_at = time.monotonic()
        self._missed = self._watermark = None  # If the rebuild fails, the old contents can't be updated.
        if self._rebuild_bytes:
            file.checkpoint()  # The last attempt's rollback did not shrink the write-ahead log.
        self._check_space(self._rebuild_bytes)
        if file.read_watermark() is None:
            with file.transaction():
                file.recreate_tables()  # Let readers see empty tables instead of errors during the first build.
        with self._store.journal.lock:
            self._pending = PendingChanges()
            mark = get_position(self._store)
        with file.transaction():
            populate_index(file, self._store, between_chunks=lambda: self._pace_rebuild(file))
            self._commit_watermark(file, mark)
        self._rebuild_bytes = 0
        self._watermark = mark
        self._busy_since = None
        logger.info("Built the inspection index in %.1f seconds.", time.monotonic() - started)

    def _pace_rebuild(self, file: IndexFile) -> None:
        """Pause between two chunks of a rebuild, and abort it if time or disk space has run out.

        If the journal was written in the last second, the pause is as long as the last chunk took. Otherwise, a
        request would wait for a chunk each time it needs the journal's lock.
        """
        now = time.monotonic()
        is_busy = now - self._changed_at < _IDLE_S
        self._stop.wait(min(now - self._chunk_started_at, _MAX_YIELD_S) if is_busy else 0)
        if now > self._close_deadline:
            raise _Stopped
        # A checkpoint copies the log to the file.
        growth = max(file.wal_bytes - self._path.stat().st_size, 0)
        self._rebuild_bytes = file.wal_bytes + growth
        self._check_space(growth)
        self._chunk_started_at = time.monotonic()

    def _write_pending(self, file: IndexFile, *, check_count: bool = False) -> None:
        """Write all pending changes in one transaction, committing once they are durable in the journal."""
        with self._store.journal.lock:
            batch, self._pending = self._pending, PendingChanges()
            mark = get_position(self._store)
            job_count = len(self._store.memory.indexes.open) + self._store.memory.finished_count
            self._busy_since = batch.since
        if batch.is_empty and mark == self._watermark and not check_count:
            self._busy_since = None
            return
        try:
            self._check_space()
            with file.transaction():
                for jobs, tables in self._iter_changes(batch):
                    file.write(jobs, tables)
                    if time.monotonic() > self._close_deadline:
                        raise _Stopped
                if check_count and file.count_jobs() != job_count:
                    raise _JobsMissing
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
        for items in batched(batch.jobs.items(), CHUNK * 4, strict=False):
            chunk = dict(items)
            reread_ids = [job_id for job_id, row in chunk.items() if row is REREAD]
            for job_ids in batched(reread_ids, CHUNK, strict=False):
                with self._store.journal.lock:
                    chunk |= {job_id: self._store.memory.find(job_id) for job_id in job_ids}
            yield chunk, {}
        for table, rows in batch.tables.items():
            # This order reads each job's history only once.
            for keys in batched(sorted(rows), TABLE_CHUNK, strict=False):
                changed = {key: rows[key] for key in keys}
                if reread := [key for key, row in changed.items() if row is REREAD]:
                    with self._store.journal.lock:
                        changed |= {key: find_table_row(self._store, table, key) for key in reread}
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

    def _check_space(self, needed_bytes: int = 0) -> None:
        if files.free_bytes(self._path.parent) < _RESERVE_BYTES + needed_bytes:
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
        if now - self._blocked_since >= _READER_TIMEOUT_S and files.CAN_REPLACE_OPEN_FILES:
            self._blocked_since = None
            self._discard_file("a reader has held a transaction open for too long")
        raise _RetryLater("a reader's open transaction is blocking the SQLite checkpoint")


def start_index(store: JournalStore, path: Path) -> Indexer:
    """Start and return a background indexer for a store. Close the indexer before closing the store."""
    indexer = Indexer(store, path)
    indexer.start()
    return indexer
