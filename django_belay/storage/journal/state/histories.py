"""The table of steps or events. A finished job's rows are stored together, as one entry of the projection."""

from collections.abc import Iterator, Mapping, MutableMapping, Set
from heapq import merge
from itertools import groupby
from typing import Any, Final, TypeAlias

from .projection import Projection
from .tables import dumps, loads, make_byte_table

#: A job's rows by key. A deleted row is ``None``, so that a running compaction still finds its key.
History: TypeAlias = dict[str, Any]

_MAX_ENTRY_BYTES: Final = 2**29  # SQLite rejects values of a billion bytes.
# Limits for the finished histories that stay loaded, so that clients can page through several at once.
_RECENT_COUNT: Final = 8
_RECENT_BYTES: Final = 8 * 2**20


class HistoryTable(MutableMapping[str, dict[str, Any]]):
    """Rows whose keys have the form ``<job ID>/<number>``. The table can be read from any thread.

    Memory holds the histories of unfinished jobs, and the last few others that were used.

    Args:
        open_ids: The IDs of the unfinished jobs.
    """

    def __init__(self, projection: Projection, name: str, open_ids: Set[int]) -> None:
        self._lock = projection.lock
        self._stored = make_byte_table(projection, name)
        self._open_ids = open_ids
        self.loaded: dict[str, History] = {}
        self._changed: set[str] = set()
        self._recent_sizes: dict[str, int] = {}

    def get_history(self, prefix: str) -> History:
        """Return the rows whose keys start with ``prefix``. The caller must not modify them."""
        with self._lock:
            history = self.loaded.get(prefix)
            if history is None and (body := self._stored.get(prefix)) is not None:
                history = self._add(prefix, loads(body), len(body))
            return history or {}

    def find_rows(self, job_id: int) -> list[tuple[str, dict[str, Any]]]:
        """Return the key and row of each of a job's entries, in no particular order."""
        return [item for item in self.get_history(f"{job_id}/").items() if item[1] is not None]

    def put_rows(self, rows: Mapping[str, Any]) -> None:
        for prefix, keys in groupby(rows, get_prefix):
            self._update(prefix, {key: rows[key] for key in keys})

    def _update(self, prefix: str, rows: History) -> None:
        with self._lock:
            (self.get_history(prefix) or self._add(prefix, {}, 0)).update(rows)
            self._changed.add(prefix)

    def _add(self, prefix: str, history: History, size: int) -> History:
        if not self._is_open(prefix):
            sizes = self._recent_sizes
            for other in list(sizes):
                if (
                    other in self._changed
                    or len(sizes) >= _RECENT_COUNT
                    or sum(sizes.values()) > _RECENT_BYTES
                ):
                    del sizes[other]
                    self.unload(other)
            sizes[prefix] = size
        self.loaded[prefix] = history
        return history

    def _is_open(self, prefix: str) -> bool:
        return len(prefix) < 20 and prefix[:-1].isdecimal() and int(prefix[:-1]) in self._open_ids

    def unload(self, prefix: str) -> None:
        """Move a history from memory to the projection, unless its job is unfinished."""
        with self._lock:
            if prefix not in self.loaded or self._is_open(prefix):
                return
            if prefix in self._changed:
                body = dumps(self.loaded[prefix])
                if len(body) > _MAX_ENTRY_BYTES:
                    return
                self._stored.count_old_body(prefix)
                self._stored[prefix] = body
                self._changed.remove(prefix)
            del self.loaded[prefix]

    def drop(self, prefix: str) -> None:
        """Delete a whole history."""
        with self._lock:
            self.loaded.pop(prefix, None)
            self._changed.discard(prefix)
            del self._stored[prefix]

    def scan(self) -> Iterator[str]:
        """Yield all keys in ascending order, including those of deleted rows."""
        for prefix, _ in groupby(merge(sorted(self.loaded), self._stored.scan())):
            yield from sorted(self.get_history(prefix))

    def __getitem__(self, key: str) -> dict[str, Any]:
        row: dict[str, Any] | None = self.get_history(get_prefix(key)).get(key)
        if row is None:
            raise KeyError(key)
        return row

    def __setitem__(self, key: str, row: dict[str, Any]) -> None:
        self._update(get_prefix(key), {key: row})

    def __delitem__(self, key: str) -> None:
        self._update(get_prefix(key), {key: None})

    def __iter__(self) -> Iterator[str]:
        return (key for key in self.scan() if key in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def get_prefix(key: str) -> str:
    """Return the part of a key that identifies the job."""
    return key[: key.find("/") + 1] or key
