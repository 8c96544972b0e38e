"""Convert cronsim's naive local times to UTC, handling daylight saving and other offset changes.

The package docstring explains how fixed-time schedules differ from other schedules.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo

from cronsim import CronSim

MINUTE = timedelta(minutes=1)
#: Before the day of the week, requires a date to match both day fields. Not "+", which the Elixir SDK would
#: read as the sign of a number.
BOTH_DAYS = "&"
# The search step for offset changes. Assumes that no zone changes its offset twice within this time.
_STRIDE = timedelta(hours=12)


def fixed_after(normalized: str, zone: tzinfo, timestamp: datetime) -> Iterator[datetime]:
    """Yield the UTC times of a fixed-time schedule after a timestamp, oldest first."""
    last = timestamp
    for wall in _iter_local(normalized, _to_local(timestamp, zone)):
        slot = _first_occurrence(wall, zone)
        # Skipped local times collapse into one slot, and a repeated local time has already run.
        if slot > last:
            yield slot
            last = slot


def fixed_until(normalized: str, zone: tzinfo, timestamp: datetime) -> Iterator[datetime]:
    """Yield the UTC times of a fixed-time schedule at or before a timestamp, newest first."""
    last = _floor_minute(timestamp) + MINUTE
    # During the second pass through a repeated hour, later local times have already occurred once.
    start = _to_local(timestamp, zone) + _repeated_duration(timestamp, zone)
    for wall in _iter_backward(normalized, start):
        slot = _first_occurrence(wall, zone)
        if slot < last:
            yield slot
            last = slot


def matching(normalized: str, zone: tzinfo, timestamp: datetime, *, reverse: bool) -> Iterator[datetime]:
    """Yield the UTC minutes whose local time matches, after a timestamp or, in reverse, at or before it."""
    iterate = _iter_backward if reverse else _iter_local
    # Each iteration covers a period with a constant UTC offset.
    cursor, start = timestamp, _to_local(timestamp, zone)
    while True:
        offset = _offset(cursor, zone)
        for wall in iterate(normalized, start):
            slot = _floor_minute((wall - offset).replace(tzinfo=UTC))
            change = _find_offset_change(zone, cursor, slot)
            if change is not None:
                break
            yield slot
            cursor = slot
        else:
            return
        # cronsim excludes its start time, so go back a second to include the first minute.
        cursor, start = change, _to_local(change, zone) - timedelta(seconds=0 if reverse else 1)


def _iter_local(normalized: str, start: datetime, *, reverse: bool = False) -> Iterator[datetime]:
    """Iterate over the matching local times after ``start``, or before it if ``reverse`` is true."""
    times = CronSim(normalized.replace(BOTH_DAYS, ""), start, reverse=reverse)
    if BOTH_DAYS in normalized:
        times.day_and = True
    return times


def _iter_backward(normalized: str, wall: datetime) -> Iterator[datetime]:
    """Iterate over the matching local times at or before ``wall``, newest first."""
    return _iter_local(normalized, wall.replace(second=0, microsecond=0) + MINUTE, reverse=True)


def _to_local(timestamp: datetime, zone: tzinfo) -> datetime:
    return timestamp.astimezone(zone).replace(tzinfo=None, fold=0)


def _offset(timestamp: datetime, zone: tzinfo) -> timedelta:
    return timestamp.astimezone(zone).utcoffset() or timedelta(0)


def _floor_minute(timestamp: datetime) -> datetime:
    """Convert a timestamp to UTC and round it down to the minute."""
    return timestamp.astimezone(UTC).replace(second=0, microsecond=0)


def _first_occurrence(wall: datetime, zone: tzinfo) -> datetime:
    """Return the first occurrence of a local time in UTC, or the end of the gap if the time is skipped."""
    first = wall.replace(tzinfo=zone, fold=0).astimezone(UTC)
    second = wall.replace(tzinfo=zone, fold=1).astimezone(UTC)
    if second >= first:  # The local time is not skipped.
        return _floor_minute(first)
    change = _find_offset_change(zone, second - MINUTE, first)
    return _floor_minute(first) if change is None else change


def _repeated_duration(timestamp: datetime, zone: tzinfo) -> timedelta:
    """Return how far the clocks went back if the timestamp is a repeated local time, otherwise zero."""
    local = timestamp.astimezone(zone)
    if not local.fold:
        return timedelta(0)
    first, second = local.replace(fold=0).utcoffset(), local.utcoffset()
    return (first or timedelta(0)) - (second or timedelta(0))


def _find_offset_change(zone: tzinfo, start: datetime, end: datetime) -> datetime | None:
    """Return the first minute from ``start`` toward ``end`` with a different UTC offset, or ``None``."""
    start, end = _floor_minute(start), _floor_minute(end)
    offset = _offset(start, zone)
    stride = _STRIDE if end > start else -_STRIDE
    same, other = start, start
    while other != end:
        other = end if abs(end - other) <= _STRIDE else other + stride
        if _offset(other, zone) != offset:
            return _bisect(zone, same, other, offset)
        same = other
    return None


def _bisect(zone: tzinfo, same: datetime, other: datetime, offset: timedelta) -> datetime:
    """Binary-search from ``same`` toward ``other`` for the first minute with a different UTC offset."""
    while abs(other - same) > MINUTE:
        middle = _floor_minute(same + (other - same) / 2)
        if _offset(middle, zone) == offset:
            same = middle
        else:
            other = middle
    return other
