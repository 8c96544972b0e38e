"""Histograms of durations, stored as named counters so that adding the counters merges them."""

from __future__ import annotations

from bisect import bisect, bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, repeat
from typing import Final

#: The seconds that each bucket stands for: zero, then ten per power of ten from 1 ms to about 12 days.
#: Stored roll-ups depend on these values.
_VALUES: Final = (0.0, *(10 ** (step / 10) for step in range(-30, 61)))
_LOWER_BOUNDS: Final = tuple(value / 10**0.05 for value in _VALUES[1:])


class Histogram:
    """The counters whose names are ``prefix`` and a bucket number."""

    def __init__(self, prefix: str) -> None:
        self._names = tuple(f"{prefix}{number}" for number in range(len(_VALUES)))

    def bucket(self, seconds: float) -> str:
        """Return the name of the counter for a duration."""
        return self._names[bisect(_LOWER_BOUNDS, seconds)]

    def buckets(self, durations: Iterable[float]) -> Iterator[str]:
        """Like ``bucket()``, but faster for many durations."""
        return map(self._names.__getitem__, map(bisect, repeat(_LOWER_BOUNDS), durations))

    def percentile(self, counts: Mapping[str, int], percent: int) -> float | None:
        """Return a percentile in seconds, to within 13%, or ``None`` if there are no durations."""
        totals = list(accumulate(map(counts.get, self._names, repeat(0))))
        return _VALUES[bisect_left(totals, totals[-1] * percent / 100)] if totals[-1] else None


WAIT_TIME: Final = Histogram("w")
RUN_TIME: Final = Histogram("r")
