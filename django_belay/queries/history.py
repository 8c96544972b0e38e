"""Read roll-ups for arbitrary time ranges, for the admin's history page."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import pairwise
from typing import TypeAlias

from django_belay import db
from django_belay.storage.base.rollups import HOUR, RETENTION_S, TOTAL, Rollup

#: Counters by name. ``engine.metrics.rollups`` and ``engine.metrics.histogram`` define the names.
Counts: TypeAlias = dict[str, int]


def read_slots(
    edges: Sequence[datetime], *, now: datetime, queue: str | None = None, kind: str | None = None
) -> list[Counts]:
    """Return the counters between each pair of consecutive timestamps, optionally for one queue or kind."""
    slots = [cover(start, end, now=now) for start, end in pairwise(edges)]
    periods = [period for slot in slots for period in slot]
    by_period: defaultdict[tuple[int, int], list[Counts]] = defaultdict(list)
    for rollup in _read(periods, queue=queue or (None if kind else TOTAL), kind=kind or TOTAL):
        by_period[rollup.resolution, rollup.start].append(rollup.counts)
    return [add_up(counts for period in slot for counts in by_period[period]) for slot in slots]


def read_series(start: datetime, end: datetime, *, now: datetime) -> dict[tuple[str, str], Counts]:
    """Return the counters between two timestamps, by queue and kind."""
    by_series: defaultdict[tuple[str, str], list[Counts]] = defaultdict(list)
    for rollup in _read(cover(start, end, now=now)):
        by_series[rollup.queue, rollup.kind].append(rollup.counts)
    return {series: add_up(items) for series, items in by_series.items()}


def add_up(items: Iterable[Counts]) -> Counts:
    total: Counts = {}
    for counts in items:
        for name, count in counts.items():
            total[name] = total.get(name, 0) + count
    return total


def cover(start: datetime, end: datetime, *, now: datetime) -> list[tuple[int, int]]:
    """Return the fewest ``(resolution, start)`` periods that cover a time range.

    Both ends are rounded down to the finest resolution that is still kept for their age.
    """
    now_s = int(now.timestamp())
    position, stop = (_round_down(int(edge.timestamp()), now_s) for edge in (start, end))
    periods = []
    while position < min(stop, now_s + 1):
        # A period may extend beyond a range that ends in the future, where nothing has been counted.
        resolution = max(
            size for size in RETENTION_S if position % size == 0 and (position + size <= stop or stop > now_s)
        )
        periods.append((resolution, position))
        position += resolution
    return periods


def _round_down(timestamp: int, now_s: int) -> int:
    # A range that ends here also needs the small periods just before, back to the previous full hour.
    kept = (size for size, kept_s in RETENTION_S.items() if timestamp - timestamp % HOUR >= now_s - kept_s)
    return timestamp - timestamp % min(kept, default=HOUR)


def _read(
    periods: Sequence[tuple[int, int]], *, queue: str | None = None, kind: str | None = None
) -> list[Rollup]:
    return db.rollup_store(db.storage_for_client().storage).read(periods, queue=queue, kind=kind)
