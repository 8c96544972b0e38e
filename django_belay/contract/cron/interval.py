"""Interval schedules, written as ``@every 1h30m``. The contract has no intervals, so other SDKs skip them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django_belay.exceptions import InvalidCron

PREFIX = "@every"

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_MIN_MS, _MAX_MS = 100, 3650 * _UNIT_MS["d"]
_EXPRESSION = re.compile(rf"{PREFIX}[ \t]+" + "".join(f"(?:([0-9]{{1,15}}){unit})?" for unit in _UNIT_MS))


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
    match = _EXPRESSION.fullmatch(text)
    amounts = match.groups("0") if match else ()
    total_ms = sum(int(amount) * size for amount, size in zip(amounts, _UNIT_MS.values(), strict=False))
    if not _MIN_MS <= total_ms <= _MAX_MS:
        raise InvalidCron(
            f"Invalid interval {text!r:.80}. Use a duration from 100ms to 3650d, written as whole numbers "
            "with the units d, h, m, s and ms in that order, such as '@every 90s' or '@every 1h30m'."
        )
    return Interval(timedelta(milliseconds=total_ms))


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
