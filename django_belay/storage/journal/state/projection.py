"""A disposable SQLite file for the data that the journal owner does not keep in memory.

The records remain the only source of truth. Each recovery builds a new projection, which is deleted when the
store is closed.
"""

import os
import shutil
import sqlite3
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import ExitStack, suppress
from functools import cache
from importlib import resources
from itertools import chain
from typing import Any, Final, NoReturn

from crc32c import crc32c

from django_belay._platform import files
from django_belay.storage.journal.format.errors import journal_error

#: The number of rows that a long scan reads at a time.
PAGE: Final = 256
#: While less disk space is free, new entries stay in memory. The rest of the space is left to the journal.
MIN_FREE_BYTES: Final = 128 * 2**20
_SAVE_BYTES: Final = 2**20
_ROW_BYTES: Final = 512  # The estimated memory that a changed row needs besides its body.
# These statements have a variant for several rows, which halves the time per row.
_BATCHED: Final = ("put_row", "put_core_job")
_BATCH_ROWS: Final = 16
_END: Final = b"\xff" * 17  # SQLite sorts this after all text and all job IDs.


@cache
def _read_statements() -> dict[str, str]:
    """Read all the SQL files at once, so that no later operation can fail to open one."""
    paths = resources.files(__package__).joinpath("sql").iterdir()
    return {path.name.removesuffix(".sql"): path.read_text(encoding="utf-8") for path in paths}


class Projection:
    """A thread-safe connection to the file. After one failure, every call raises ``JournalError``.

    Args:
        path: The file to create or replace. If that fails, the temporary directory is used. With ``None``, or
            if that fails too, all entries stay in memory.
    """

    def __init__(self, path: str | None = None) -> None:
        self.lock = threading.RLock()
        self._process_id = os.getpid()
        self._statements = _read_statements()
        self.on_failure: Callable[[], None] = lambda: None
        #: Rows that are waiting to be inserted together, by statement and table, and then by key.
        self.pending: dict[tuple[str, str], dict[Any, tuple[Any, ...]]] = {}
        self._unsaved_bytes = self._saved_size = 0
        self.failure: str | None = None
        if path is not None:
            with suppress(OSError, sqlite3.Error):
                _remove(path)
                self._connect(os.open(path, os.O_CREAT | os.O_EXCL, 0o600), path)
                return
            with suppress(OSError, sqlite3.Error):
                self._connect(*tempfile.mkstemp(prefix="belay-finished-", suffix=".sqlite3"))
                return
        self._connect()

    def _connect(self, fd: int = -1, path: str | None = None) -> None:
        """Set up a database in a file that has just been created, or in memory."""
        with ExitStack() as stack:
            if path is not None:
                os.close(fd)
                stack.callback(_remove, path)
            self._connection = sqlite3.connect(
                path or ":memory:", isolation_level=None, check_same_thread=False
            )
            stack.callback(self._connection.close)
            self._connection.executescript(self._statements["schema"])
            # An unlinked file disappears even if the process is killed.
            if path is not None and files.CAN_UNLINK_OPEN_DATABASE:
                _remove(path)
            self._directory = path and os.path.dirname(path)
            self._close = stack.pop_all().close  # Not the finalizer, which does nothing while Python exits.
            weakref.finalize(self, self._close).atexit = False

    def close(self) -> None:
        if os.getpid() == self._process_id:  # A forked child may have inherited the lock while it was held.
            with self.lock:
                self._close()

    def query(self, name: str, *parameters: Any) -> list[Any]:
        """Run the statement in ``sql/<name>.sql`` and return its rows."""
        with self.lock:
            self._flush()
            return self.query_stored(name, *parameters)

    def query_stored(self, name: str, *parameters: Any) -> list[Any]:
        """Run a statement that does not need to see the pending rows."""
        try:
            return self._execute(name, *parameters)
        except UnicodeEncodeError, OverflowError:  # No entry can match a value that SQLite cannot store.
            return []

    def _execute(self, name: str, *parameters: Any) -> list[Any]:
        with self.lock:
            self.check()
            try:
                return self._connection.execute(self._statements[name], parameters).fetchall()
            except sqlite3.Error as error:
                self.fail(str(error))

    def count_change(self, size: int = 0) -> None:
        """Count a changed row, and move the changes from memory to disk once there are enough of them."""
        self._unsaved_bytes += size + _ROW_BYTES
        if self._unsaved_bytes >= _SAVE_BYTES:
            self._save()

    def _flush(self) -> None:
        for (statement, _), pending in self.pending.items():
            if pending:
                rows = list(pending.values())
                batched = len(rows) - len(rows) % _BATCH_ROWS if statement in _BATCHED else 0
                for start in range(0, batched, _BATCH_ROWS):
                    self._execute(f"{statement}_batch", *chain(*rows[start : start + _BATCH_ROWS]))
                for row in rows[batched:]:
                    self._execute(statement, *row)
                pending.clear()

    def _save(self) -> None:
        with self.lock:
            self._flush()
            self._unsaved_bytes = 0
            if self._directory is None:
                return
            [(size,)] = self._execute("size")
            with suppress(OSError):  # If the directory has been removed, the journal reports that.
                if shutil.disk_usage(self._directory).free >= MIN_FREE_BYTES + size - self._saved_size:
                    self._execute("commit")
                    self._execute("begin")
                    self._saved_size = size

    def check(self) -> None:
        """Raise ``JournalError`` if an earlier call failed."""
        if self.failure is not None:
            self.fail(self.failure)

    def fail(self, reason: str) -> NoReturn:
        self.failure = reason
        self.on_failure()
        raise journal_error("io", "projection_failed", reason, path=self._directory)


def _remove(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(path)


class Table[K: (bytes, str), V](MutableMapping[K, V]):
    """A mapping that is stored in a projection and iterates in key order. It can be read from any thread.

    Args:
        statement: The name of the SQL statement that stores an entry.
        encode: Returns that statement's parameters after the name and key. The last is the entry's body.
        decode: Rebuilds a value from its key and body.
    """

    def __init__(
        self,
        projection: Projection,
        name: str,
        statement: str,
        encode: Callable[[V], tuple[Any, ...]],
        decode: Callable[[K, bytes], V],
    ) -> None:
        self._projection = projection
        self._name = name
        self._encode = encode
        self._decode: Callable[[K, bytes], V] = decode
        self._pending = projection.pending.setdefault((statement, name), {})
        #: No stored key is higher than this. New keys usually are, so looking them up needs no query.
        self.highest: K | None = None
        #: While this is a list, deleted keys are added to it, and ``scan()`` still yields them.
        self.deleted: list[K] | None = None

    def get(self, key: K, default: Any = None) -> Any:
        if self.highest is None or key > self.highest:
            return default
        with self._projection.lock:
            row = self._pending.get(key)
            rows = [row] if row else self._projection.query_stored("get", self._name, key)
        if not rows:
            return default
        *_, body, crc = rows[0]
        if crc32c(body) != crc:  # Otherwise a compaction would copy the damage into the store.
            self._projection.fail("an entry does not match its checksum")
        return self._decode(key, body)

    def __getitem__(self, key: K) -> V:
        value: V | None = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: Any) -> bool:
        return self.get(key) is not None

    def __setitem__(self, key: K, value: V) -> None:
        columns: tuple[Any, ...] = self._encode(value)
        row = (self._name, key, *columns, crc32c(columns[-1]))
        with self._projection.lock:
            self._pending[key] = row
            if self.highest is None or key > self.highest:
                self.highest = key
            self._projection.count_change(len(columns[-1]))

    def __delitem__(self, key: K) -> None:
        """Delete an entry, or do nothing if there is none."""
        if self.highest is None or key > self.highest:
            return
        with self._projection.lock:
            if self.deleted is not None:
                self.deleted.append(key)
            self._pending.pop(key, None)
            self.count_old_body(key)
            self._projection.query_stored("delete", self._name, key)

    def count_old_body(self, key: K) -> None:
        """Count an entry that is about to be deleted or replaced, if there is one.

        SQLite overwrites the old body, and keeps those pages in memory until the next commit.
        """
        if self.highest is not None and key <= self.highest:
            for (size,) in self._projection.query_stored("body_size", self._name, key):
                self._projection.count_change(size)

    def clear(self) -> None:
        self._projection.query("clear", self._name)
        self.highest = None

    def __len__(self) -> int:
        return int(self._projection.query("count", self._name)[0][0])

    def __iter__(self) -> Iterator[K]:
        return (key for key in self.scan() if self.deleted is None or key in self)

    def scan(self, start: K | None = None, end: K | None = None) -> Iterator[K]:
        """Yield the stored keys from ``start`` up to but excluding ``end``. The table may change meanwhile."""
        highest: Any = self.highest
        if highest is None:
            return
        first: Any = start or highest[:0]
        while first <= highest:
            with self._projection.lock:
                keys = [
                    key for (key,) in self._projection.query("keys", self._name, first, end or _END, PAGE)
                ]
                is_last = len(keys) < PAGE
                stop = end if is_last else keys[-1] + ("\0" if isinstance(first, str) else b"\0")
                keys += [key for key in self.deleted or () if first <= key and (stop is None or key < stop)]
            yield from sorted(set(keys)) if self.deleted else keys
            if is_last:
                return
            first = stop
