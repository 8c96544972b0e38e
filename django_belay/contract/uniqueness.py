"""Unique keys that deduplicate jobs within a time window (§5.2)."""

import math
from datetime import UTC, datetime, timedelta

#: The last second that datetime can represent, used for windows that end even later.
MAX_WINDOW_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
#: The longest possible window number: one-second windows reach 12 digits by the year 9999.
MAX_DIGITS = 12
#: The prefix of keys that are derived from a job's kind and arguments.
DERIVED_PREFIX = "args:"


def window_key(key: str, *, window: timedelta, now: datetime) -> str:
    """Append the current window number to a unique key: ``<key>@<Unix time // window>``."""
    return f"{key}@{math.floor(now.timestamp()) // math.floor(window.total_seconds())}"


def window_ends_at(unique_key: str, inserted_at: datetime) -> datetime | None:
    """Return the earliest time by which a stored key's window is certain to have ended (§8.7).

    The window's length is not stored. For window number N and insertion at Unix time T, the length is at most
    ``T / N``, so the window ends by ``T * (N + 1) / N``. Return ``None`` if the key has no plausible window
    number or the job was inserted before 1970.
    """
    _, separator, bucket = unique_key.rpartition("@")
    if not separator or not bucket.isascii() or not bucket.isdigit() or len(bucket) > MAX_DIGITS:
        return None
    number, epoch = int(bucket), inserted_at.timestamp()
    if number == 0 or epoch < 0:
        return None
    ends_at = epoch * (number + 1) / number
    return (
        MAX_WINDOW_END if ends_at >= MAX_WINDOW_END.timestamp() else datetime.fromtimestamp(ends_at, tz=UTC)
    )
