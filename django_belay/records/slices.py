"""Count the usage of strict rate limits, which the contract's two windows are too coarse for.

Usage is added to three rows of ``belay_rate``:

- The contract's window, which other SDKs read.
- A *slice*, which covers a hundredth of the period for one partition key. It counts in full until a period and
  a margin have passed.
- A *mirror* of the contract's window. Whatever the window has beyond its mirror was used without slices, for
  example before the limit became strict. The limit counts that in full, against every key.

The ``window_start`` of a slice or mirror is the Unix time in milliseconds at which it stops counting. Pruning
therefore needs no period, and other SDKs never consider such a row old.

PostgreSQL evaluates the same rules in ``_share.sql`` and ``_rate_room.sql``.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, TypeAlias

from django_belay.contract.admission import Rate, window_start
from django_belay.records.reserved import MIRROR, SLICE

#: The contract's windows are pruned at this age (§8.7).
RATE_TTL: Final = timedelta(days=1)
# Slices from a clock that is further ahead than this and a period are ignored, so that they cannot block a queue.
_MAX_SKEW_MS: Final = 60_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

#: A function that returns a bucket's counts by ``window_start``, from the first value to the last.
ReadCounts: TypeAlias = Callable[[str, int, int], Mapping[int, int]]


class Slices:
    """The counters of one queue's rate limit at one time.

    Attributes:
        slice: The ``window_start`` of the current slice.
        slice_range: The first and last ``window_start`` of the slices that count.
        window_range: The same for the contract's windows.
        mirror_offset: The milliseconds from the start of a window until it stops counting.
    """

    def __init__(self, rate: Rate, queue: str, now: datetime) -> None:
        now_ms, period_ms, width_ms = to_ms(now), rate.period_s * 1000, rate.period_s * 10
        lifetime_ms = period_ms + get_margin(rate) // timedelta(milliseconds=1)
        self.rate, self.bucket = rate, rate.bucket(queue)
        name = f"{'key' if rate.per_key else 'all'}:{rate.period_s}:{json.dumps(self.bucket)}"
        self.slice_prefix, self.mirror = f"{SLICE}{name}:", f"{MIRROR}{name}"
        self.window, self.mirror_offset = window_start(now, rate.period_s), period_ms + lifetime_ms
        self.slice = (now_ms // width_ms + 1) * width_ms + lifetime_ms
        self.slice_range = (now_ms + 1, self.slice + period_ms + _MAX_SKEW_MS)
        first = (now_ms - self.mirror_offset) // 1000 + 1
        self.window_range = (first, (now_ms + period_ms + _MAX_SKEW_MS) // 1000)

    def list_counters(self, key: str) -> list[tuple[str, int]]:
        """Return the ``bucket`` and ``window_start`` of each row that usage by a partition key is added to."""
        if not self.rate.strict:
            return [(self.bucket, self.window)]
        mirror = (self.mirror, self.window * 1000 + self.mirror_offset)
        return [(self.bucket, self.window), mirror, (self._get_slice_bucket(key), self.slice)]

    def count_unsliced(self, read: ReadCounts) -> int:
        """Return the units that were used without slices and may fall within the last period."""
        mirrors = read(self.mirror, *(start * 1000 + self.mirror_offset for start in self.window_range))
        return sum(
            max(count - mirrors.get(start * 1000 + self.mirror_offset, 0), 0)
            for start, count in read(self.bucket, *self.window_range).items()
        )

    def count_sliced(self, read: ReadCounts, key: str) -> int:
        """Return the units in a partition key's slices. A refund cannot make a slice count for less than 0."""
        return sum(max(count, 0) for count in read(self._get_slice_bucket(key), *self.slice_range).values())

    def _get_slice_bucket(self, key: str) -> str:
        return self.slice_prefix + hash_key(key if self.rate.per_key else "")


def hash_key(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def get_margin(rate: Rate) -> timedelta:
    """Return how much longer than a period usage counts: half for the delay of a start, half for clock skew."""
    return timedelta(milliseconds=min(rate.period_s * 50, 2000))


def get_prune_cutoff(older_than: datetime) -> int:
    """Return the ``window_start`` below which a sweep that prunes windows ``older_than`` this prunes slices."""
    return to_ms(older_than + RATE_TTL) - _MAX_SKEW_MS


def to_ms(timestamp: datetime) -> int:
    return (timestamp - _EPOCH) // timedelta(milliseconds=1)


def from_ms(milliseconds: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=milliseconds)
