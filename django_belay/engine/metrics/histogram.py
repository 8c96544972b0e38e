"""Histograms of durations, stored as named counters so that adding the counters merges them."""

from bisect import bisect, bisect_left
from collections.abc import Mapping, Sequence
from datetime import timedelta
from itertools import accumulate, repeat
from typing import Any, Final

#: The seconds that each bucket stands for: zero, then ten per power of ten from 1 ms to about 12 days.
#: Stored roll-ups depend on these values.
_VALUES: Final = (0.0, *(10 ** (step / 10) for step in range(-30, 61)))
_LOWER_BOUNDS: Final = tuple(value / 10**0.05 for value in _VALUES[1:])
_LOWER_TIMEDELTAS: Final = tuple(timedelta(seconds=bound) for bound in _LOWER_BOUNDS)


class Histogram:
    """The counters whose names are ``prefix`` and a bucket number."""

    def __init__(self, prefix: str) -> None:
        self._names = tuple(f"{prefix}{number}" for number in range(len(_VALUES)))

    def bucket(self, seconds: float) -> str:
        """Return the name of the counter for a duration."""
        return self._names[bisect(_LOWER_BOUNDS, seconds)]

    def count_seconds(self, durations: list[float]) -> dict[str, int]:
        """Return the counters for many durations."""
        return self._count(durations, _LOWER_BOUNDS)

    def count_timedeltas(self, durations: list[timedelta]) -> dict[str, int]:
        return self._count(durations, _LOWER_TIMEDELTAS)

    def _count(self, durations: list[Any], bounds: Sequence[Any]) -> dict[str, int]:
        """Sort the durations and find the end of each bucket, so that no Python code runs per duration."""
        ordered, counts, start = sorted(durations), {}, 0
        while start < len(ordered):
            number = bisect(bounds, ordered[start])
            end = bisect_left(ordered, bounds[number], start) if number < len(bounds) else len(ordered)
            counts[self._names[number]], start = end - start, end
        return counts

    def percentile(self, counts: Mapping[str, int], percent: int) -> float | None:
        """Return a percentile in seconds, to within 13%, or ``None`` if there are no durations."""
        totals = list(accumulate(map(counts.get, self._names, repeat(0))))
        return _VALUES[bisect_left(totals, totals[-1] * percent / 100)] if totals[-1] else None


WAIT_TIME: Final = Histogram("w")
RUN_TIME: Final = Histogram("r")
