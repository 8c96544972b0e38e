"""Read the durations that code passes to the public API, and those in the settings.

A duration is a number of seconds, a ``timedelta`` or text such as ``"5m"``.
"""

import math
from contextlib import suppress
from datetime import timedelta
from typing import TypeAlias

from django_belay.contract.refusals import recurring
from django_belay.parsing import ParseError, parse_duration

Duration: TypeAlias = float | timedelta | str

#: Describes a duration in error messages.
EXAMPLES = 'a number of seconds, a timedelta or text such as "5m"'

#: Every Unix timestamp since 2001 is at least this large. As a delay, it is over 31 years.
MIN_TIMESTAMP = 10**9


#: The longest time for which a job can sleep, wait or snooze.
MAX_WAIT = timedelta(days=100 * 366)


def as_seconds(value: object) -> float | None:
    """Convert a finite duration to seconds. Return ``None`` for any other value."""
    if isinstance(value, str):
        with suppress(ParseError):
            value = parse_duration(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    with suppress(OverflowError):  # An integer can be too large for a float.
        return float(value) if math.isfinite(value) else None
    return None


def as_delays(value: object) -> tuple[float, ...] | None:
    """Convert a non-empty list of non-negative durations to seconds. Return ``None`` for any other value."""
    if not isinstance(value, list | tuple) or not value:
        return None
    delays = tuple(delay for delay in map(as_seconds, value) if delay is not None and delay >= 0)
    return delays if len(delays) == len(value) else None


def to_timedelta(value: Duration) -> timedelta:
    """Convert a duration to a ``timedelta``. Raise ``ParseError`` for invalid text."""
    if isinstance(value, str):
        return parse_duration(value)
    return value if isinstance(value, timedelta) else timedelta(seconds=value)


def to_wait(value: Duration) -> timedelta:
    """Convert the duration of a wait. Raise ``ValueError`` if it is invalid or too long.

    A negative duration counts as 0, because ``deadline - now()`` is negative when the job resumes.
    """
    seconds = math.inf if value == math.inf else as_seconds(value)
    if seconds is None:
        raise recurring(ValueError(f"The duration must be {EXAMPLES}, got {value!r:.60}."))
    if seconds > MAX_WAIT.total_seconds():
        raise recurring(
            ValueError(f"The duration must be at most {MAX_WAIT.days:,} days, got {value!r:.60}.")
        )
    return to_timedelta(value) if seconds > 0 else timedelta(0)


def to_seconds(value: Duration) -> float:
    """Convert a duration, which may be infinite, to seconds. Raise ``ParseError`` for invalid text."""
    return to_timedelta(value).total_seconds() if isinstance(value, str | timedelta) else value


def to_delay(value: object) -> timedelta:
    """Convert a duration that is given in place of a ``datetime``, where a Unix timestamp is a likely mistake.

    Raises:
        ValueError: The value is invalid. The message continues a sentence that starts with the argument's name.
    """
    if isinstance(value, timedelta):
        return value
    seconds = as_seconds(value)
    if seconds is None:
        raise ValueError(f"must be an aware datetime, {EXAMPLES}, got {value!r:.60}.")
    if abs(seconds) >= MIN_TIMESTAMP:
        raise ValueError(
            f"is {value!r:.60}, a delay of over 31 years. If it is a Unix timestamp, "
            "convert it with datetime.fromtimestamp(value, UTC)."
        )
    return timedelta(seconds=seconds)
