"""Interval schedules, written as ``@every 1h30m``. The contract has no intervals, so other SDKs skip them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django_belay.contract.parsing import ParseError, parse_duration
from django_belay.exceptions import InvalidCron

PREFIX = "@every"

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_MIN, _MAX = timedelta(milliseconds=100), timedelta(days=3650)


@dataclass(frozen=True, slots=True)
class Interval:
    """A schedule whose slots are the multiples of ``every`` since the Unix epoch."""

    every: timedelta

    def after(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times after a timestamp, oldest first."""
        return self._iterate((timestamp - _EPOCH) // self.every + 1, 1)

    def until(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times at or before a timestamp, newest first."""
        return self._iterate((timestamp - _EPOCH) // self.every, -1)

    def _iterate(self, index: int, step: int) -> Iterator[datetime]:
        with suppress(OverflowError):
            while True:
                yield _EPOCH + index * self.every
                index += step


def parse_interval(text: str) -> Interval:
    """Parse an ``@every`` expression. Raise ``InvalidCron`` if it is invalid."""
    try:
        every = parse_duration(text[len(PREFIX) :].lstrip(), unit=None)
    except ParseError as error:
        problem = f"{error} "
    else:
        if _MIN <= every <= _MAX:
            return Interval(every)
        problem = ""
    raise InvalidCron(
        f"Invalid interval {text!r:.80}. {problem}Use a duration from 100ms to 3650d, such as '@every 90s'."
    )


def to_expression(value: str | timedelta) -> str:
    """Convert a ``timedelta`` to an ``@every`` expression, to the millisecond. Return a string unchanged."""
    if not isinstance(value, timedelta):
        return value
    total_ms = round(value / timedelta(milliseconds=1))
    text, rest_ms = "", abs(total_ms)
    for unit, size in _UNIT_MS.items():
        amount, rest_ms = divmod(rest_ms, size)
        if amount:
            text += f"{amount}{unit}"
    return f"{PREFIX} {'-' if total_ms < 0 else ''}{text or '0s'}"
