"""A simulated clock for tests."""

import threading
from datetime import UTC, datetime

from django_belay._api.timezones import to_aware
from django_belay.parsing.durations import Duration, to_timedelta

START = datetime(2030, 1, 1, 12, 0, tzinfo=UTC)


def _to_utc(value: datetime, label: str) -> datetime:
    if (aware := to_aware(value)) is None:
        raise ValueError(f"{label} must be an aware datetime, got {value!r}.")
    return aware.astimezone(UTC)


class SimClock:
    """A thread-safe clock that only moves when a test moves it. See ``simulated_time()``."""

    def __init__(self, start: datetime = START) -> None:
        self._lock = threading.Lock()
        self._now = _to_utc(start, "start")

    def now(self) -> datetime:
        """Return the simulated time in UTC."""
        with self._lock:
            return self._now

    def advance(self, by: Duration) -> datetime:
        """Move the clock by a duration, and return the new time. A number or a ``timedelta`` may be negative."""
        delta = to_timedelta(by)
        with self._lock:
            self._now += delta
            return self._now

    def set(self, instant: datetime) -> None:
        """Set the clock to a datetime."""
        with self._lock:
            self._now = _to_utc(instant, "The new time")

    def __repr__(self) -> str:
        return f"SimClock({self.now().isoformat()})"
