"""Map integer job IDs to the 16-byte keys that identify jobs in journal records.

An ID is ``milliseconds since 2020-01-01 << 12 | counter``, so IDs ascend and fit in 53 bits. A key is the ID
in eight bytes followed by eight random bytes. For a key from another writer, an ID is derived from the key.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count
from typing import Final

from django_belay.exceptions import StorageError
from django_belay.storage.journal.state.store_state import MAX_JOB_ID, derive_id

from .sorted_ids import SortedIds

_EPOCH_MS: Final = 1_577_836_800_000  # 2020-01-01T00:00:00Z
_COUNTER_BITS: Final = 12
IDS_PER_S: Final = 1000 << _COUNTER_BITS
_HALF: Final = 8
_FOREIGN_PREFIX: Final = (MAX_JOB_ID + 1).to_bytes(_HALF)
# How many IDs the owner takes from the shared counter at a time.
_BLOCK: Final = 1024


class IdMap:
    """A job ID allocator, and a map for the foreign keys that do not start with their job's ID."""

    def __init__(self) -> None:
        self.foreign: dict[bytes, int] = {}
        self.foreign_ids = SortedIds()
        self._foreign_keys: dict[int, bytes] = {}
        self._last = 0
        self._limit = 0
        #: Takes a lowest ID and a count, and returns the first of that many IDs that no other process has.
        self.take: Callable[[int, int], int] = lambda lowest, count: lowest

    def allocate(self, now_ms: int) -> int:
        """Return a new job ID that is higher than all earlier IDs, even if the clock moves backward.

        Raises:
            JournalError: The new upper bound couldn't be recorded.
            StorageError: The clock is past the end of the ID range, in 2089.
        """
        number = max(self._last + 1, first_id_at(now_ms))
        check_job_id(number)
        if number > self._limit:
            number = self.take(number, _BLOCK)
            self._limit = number + _BLOCK - 1
        self._last = number
        return self.allocate(now_ms) if number in self._foreign_keys else number

    def end_block(self) -> None:
        """Make the next ID higher than those that other processes have taken so far."""
        self._limit = 0

    def new_key(self, number: int, mark: int | None = None) -> bytes:
        """Return a key for an allocated ID.

        Args:
            mark: A random marker to use as the last eight bytes, for lookup with :func:`find_marked`.
        """
        return number.to_bytes(_HALF) + (os.urandom(_HALF) if mark is None else mark.to_bytes(_HALF))

    def load(
        self, keys: Iterable[bytes], recorded: Mapping[bytes, int], exists: Callable[[int], bool]
    ) -> None:
        """Register the keys of a recovered store, which must be in ascending order.

        Args:
            recorded: IDs from the ``ids`` table, which take precedence over the ID derived from the key.
            exists: Returns whether an earlier key has this ID.
        """
        previous = bytes(_HALF)
        for key in keys:
            prefix = key[:_HALF]
            if previous < prefix < _FOREIGN_PREFIX and key not in recorded:
                previous = prefix
                continue
            number, tries = recorded.get(key) or derive_id(key), count()
            while key not in recorded and (number == 0 or number in self._foreign_keys or exists(number)):
                number = derive_id(hashlib.sha256(key + next(tries).to_bytes(_HALF)).digest())
            self.foreign[key], self._foreign_keys[number] = number, key
            self.foreign_ids.add(number)
        self.advance(int.from_bytes(previous))

    def advance(self, number: int) -> None:
        """Allocate only IDs above this one from now on."""
        self._last = max(self._last, number)

    def forget(self, key: bytes) -> None:
        """Unregister the key of a job that has been removed."""
        if key in self.foreign:
            self.foreign_ids.discard(self.foreign[key])
            del self._foreign_keys[self.foreign.pop(key)]

    def get_key_prefix(self, number: int) -> bytes:
        """Return the bytes with which the key for a job ID starts."""
        return self._foreign_keys.get(number) or number.to_bytes(_HALF)

    def get_id(self, key: bytes) -> int:
        """Return the job ID for a registered key."""
        return self.foreign.get(key) or derive_id(key)


def find_marked(
    keys: Callable[[bytes], Iterable[bytes]], marks: Sequence[int], *, since_ms: int
) -> list[int | None]:
    """Return for each marker the newest ID allocated at or after ``since_ms`` whose key ends with it, if any.

    Args:
        keys: Yields the keys of all jobs in ascending order, starting at its argument.
    """
    found: dict[bytes, int | None] = {mark.to_bytes(_HALF): None for mark in marks}
    for key in keys(first_id_at(since_ms).to_bytes(_HALF)):
        if key[_HALF:] in found and key < _FOREIGN_PREFIX:
            found[key[_HALF:]] = derive_id(key)
    return [found[mark.to_bytes(_HALF)] for mark in marks]


def first_id_at(ms: int) -> int:
    """Return the lowest ID that can be allocated at this timestamp."""
    return max(ms - _EPOCH_MS, 0) << _COUNTER_BITS


def check_job_id(number: int) -> None:
    """Raise ``StorageError`` if a job ID is out of range, since it could collide with another ID."""
    if not 0 < number <= MAX_JOB_ID:
        raise StorageError(
            f"Job ID {number} is outside the journal's range of 1 to {MAX_JOB_ID}. IDs are time-based and run out in 2089. "
            "No jobs were inserted. Check the clock of the process that enqueued the job."
        )
