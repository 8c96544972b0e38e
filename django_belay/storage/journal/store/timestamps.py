"""Convert between datetimes and journal timestamps, which are whole milliseconds since the Unix epoch."""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final, overload

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_FIRST: Final = datetime.min.replace(tzinfo=UTC)
_LAST: Final = datetime.max.replace(tzinfo=UTC)


def floor_ms(value: datetime) -> int:
    """Convert a datetime to milliseconds, rounding down. Use this for past events."""
    return (value - _EPOCH) // _MS


def ceil_ms(value: datetime) -> int:
    """Convert a datetime to milliseconds, rounding up. Use this for due times, so that nothing is early."""
    return -((_EPOCH - value) // _MS)


@overload
def to_datetime(ms: int) -> datetime: ...
@overload
def to_datetime(ms: None) -> None: ...
@lru_cache(maxsize=4096)  # Jobs that are inserted or claimed together share timestamps.
def to_datetime(ms: int | None) -> datetime | None:
    """Convert milliseconds to a datetime, clamped to the range that ``datetime`` supports."""
    if ms is None:
        return None
    try:
        return _EPOCH + timedelta(milliseconds=ms)
    except OverflowError:
        return _FIRST if ms < 0 else _LAST
