"""Map integer job IDs to the 16-byte keys that identify jobs in journal records.

An ID is ``milliseconds since 2020-01-01 << 12 | counter``, so IDs ascend and fit in 53 bits. A key is the ID
in eight bytes followed by eight random bytes. For a key from another writer, an ID is derived from the key.
"""

from __future__ import annotations

import hashlib
import os
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from typing import Final

from django_belay.exceptions import StorageError

BITS: Final = 53
MAX_JOB_ID: Final = 2**BITS - 1
_EPOCH_MS: Final = 1_577_836_800_000  # 2020-01-01T00:00:00Z
_COUNTER_BITS: Final = 12
_HALF: Final = 8
_AHEAD_MS: Final = 1000
# How far the recorded ID limit advances at a time. This is 16 ms of IDs, or about 60 writes per second.
_LIMIT_STEP: Final = 1 << 16


class IdMap:
    """A job ID allocator and a two-way map between IDs and keys. Ascending IDs take 16 bytes each."""

    def __init__(self) -> None:
        self._ids = array("Q")
        self._suffixes = bytearray()
        self._next_index = 0  # Tried before a search, because jobs are mostly claimed and acked in ID order.
        self._irregular_keys: dict[int, bytes] = {}
        self._foreign_ids: dict[bytes, int] = {}
        self._last = 0
        self._limit = MAX_JOB_ID
        self._save_limit: Callable[[int], None] = lambda number: None

    def begin(self, now_ms: int, *, previous_limit: int | None, save_limit: Callable[[int], None]) -> None:
        """Start allocating above any ID that a previous owner may have reserved for a pending insert.

        Args:
            previous_limit: The upper bound that the previous owner recorded. If it's ``None``, allocation
                starts randomly one to two seconds ahead, because that owner used its clients' clocks.
            save_limit: Called with a new upper bound before an ID above the current bound is allocated.
        """
        if previous_limit is None:
            window = _AHEAD_MS << _COUNTER_BITS
            previous_limit = _first_id_at(now_ms) + window
            previous_limit += int.from_bytes(os.urandom(4)) % window
        self._last = self._limit = max(self._last, previous_limit)
        self._save_limit = save_limit

    def allocate(self, now_ms: int) -> int:
        """Return a new job ID that is higher than all earlier IDs, even if the clock moves backward.

        Raises:
            JournalError: The new upper bound couldn't be recorded.
            StorageError: The clock is past the end of the ID range, in 2089.
        """
        number = max(self._last + 1, _first_id_at(now_ms))
        while number in self._irregular_keys:
            number += 1
        check_job_id(number)
        if number > self._limit:
            self._save_limit(number + _LIMIT_STEP)
            self._limit = number + _LIMIT_STEP
        self._last = number
        return number

    def new_key(self, number: int, mark: int | None = None) -> bytes:
        """Return a key for an allocated ID. Call :meth:`add` to register it.

        Args:
            mark: A random marker to use as the last eight bytes, for lookup with :meth:`find_marked`.
        """
        return number.to_bytes(_HALF) + (os.urandom(_HALF) if mark is None else mark.to_bytes(_HALF))

    def find_marked(self, mark: int, *, since_ms: int) -> int | None:
        """Return the newest ID allocated at or after ``since_ms`` whose key ends with ``mark``, if any."""
        suffix = mark.to_bytes(_HALF)
        begin = _HALF * bisect_left(self._ids, _first_id_at(since_ms))
        end = len(self._suffixes)
        while (end := self._suffixes.rfind(suffix, begin, end)) >= 0:
            if end % _HALF == 0:
                return self._ids[end // _HALF]
            end += _HALF - 1
        return None

    def add(self, key: bytes, *, recorded: Mapping[bytes, int] | None = None) -> int:
        """Register a key and return its job ID.

        Args:
            recorded: IDs from the ``ids`` table, which take precedence over the ID derived from the key.
        """
        number = (recorded or {}).get(key) or self._find_free_id(key)
        if number.to_bytes(_HALF) != key[:_HALF]:
            self._irregular_keys[number] = (
                key  # Another writer's ID is arbitrary, so it doesn't affect allocation.
            )
            self._foreign_ids[key] = number
            return number
        self._last = max(self._last, number)
        if not self._ids or number > self._ids[-1]:
            self._ids.append(number)
            self._suffixes += key[_HALF:]
        else:
            self._irregular_keys[number] = key
        return number

    def remove(self, keys: Iterable[bytes]) -> set[int]:
        """Unregister keys and return their job IDs. The keys must not be looked up afterward."""
        removed: set[int] = set()
        indexes: list[int] = []
        for key in keys:
            number = self.get_id(key)
            removed.add(number)
            if self._irregular_keys.pop(number, None) is None:
                indexes.append(bisect_left(self._ids, number))
            else:
                self._foreign_ids.pop(key, None)
        self._delete_indexes(sorted(indexes))
        return removed

    def _delete_indexes(self, indexes: list[int]) -> None:
        """Delete these indexes from the arrays. Copy by slice, because old jobs tend to be adjacent."""
        if not indexes:
            return
        numbers, suffixes = array("Q"), bytearray()
        begin = 0
        for index in (*indexes, len(self._ids)):
            numbers += self._ids[begin:index]
            suffixes += self._suffixes[_HALF * begin : _HALF * index]
            begin = index + 1
        self._ids, self._suffixes = numbers, suffixes

    def get_key(self, number: int) -> bytes | None:
        """Return the key for a job ID, or ``None`` if the ID is unknown."""
        key = self._irregular_keys.get(number)
        if key is not None:
            return key
        ids, index = self._ids, self._next_index
        if index >= len(ids) or ids[index] != number:
            index = bisect_left(ids, number)
            if index == len(ids) or ids[index] != number:
                return None
        self._next_index = index + 1
        return number.to_bytes(_HALF) + self._suffixes[_HALF * index : _HALF * (index + 1)]

    def get_id(self, key: bytes) -> int:
        """Return the job ID for a registered key."""
        job_id = self._foreign_ids.get(key)
        return _derive_id(key) if job_id is None else job_id

    def newest_first(self, *, below: int = MAX_JOB_ID + 1) -> Iterator[int]:
        """Yield all job IDs less than ``below``, in descending order."""
        irregular = sorted((number for number in self._irregular_keys if number < below), reverse=True)
        for number in reversed(self._ids[: bisect_left(self._ids, below)]):
            while irregular and irregular[0] > number:
                yield irregular.pop(0)
            yield number
        yield from irregular

    def _find_free_id(self, key: bytes) -> int:
        number = _derive_id(key)
        tries = count()
        while number == 0 or self.get_key(number) is not None:
            digest = hashlib.sha256(key + next(tries).to_bytes(_HALF)).digest()
            number = _derive_id(digest)
        return number


def _first_id_at(ms: int) -> int:
    """Return the lowest ID that can be allocated at this timestamp."""
    return max(ms - _EPOCH_MS, 0) << _COUNTER_BITS


def check_job_id(number: int) -> None:
    """Raise ``StorageError`` if a job ID is out of range, since it could collide with another ID."""
    if not 0 < number <= MAX_JOB_ID:
        raise StorageError(
            f"Job ID {number} is outside the journal's range of 1 to {MAX_JOB_ID}. IDs are time-based and run out in 2089. "
            "No jobs were inserted. Check the clock of the process that enqueued the job."
        )


def _derive_id(key: bytes) -> int:
    return int.from_bytes(key[:_HALF]) & MAX_JOB_ID
