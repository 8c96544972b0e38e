"""A simulated clock for tests."""

from __future__ import annotations

import threading
from datetime import UTC, datetime, timedelta

START = datetime(2030, 1, 1, 12, 0, tzinfo=UTC)


class SimClock:
    """A thread-safe clock that only moves when a test moves it. See ``simulated_time()``."""

    def __init__(self, start: datetime = START) -> None:
        if start.tzinfo is None:
            raise ValueError(f"start must be an aware datetime, got {start!r}.")
        self._lock = threading.Lock()
        self._now = start.astimezone(UTC)

    def now(self) -> datetime:
        """Return the simulated time in UTC."""
        with self._lock:
            return self._now

    def advance(self, by: float | timedelta) -> datetime:
        """Move the clock by seconds or a ``timedelta``, which may be negative, and return the new time."""
        delta = by if isinstance(by, timedelta) else timedelta(seconds=by)
        with self._lock:
            self._now += delta
            return self._now

    def set(self, instant: datetime) -> None:
        """Set the clock to an aware datetime."""
        if instant.tzinfo is None:
            raise ValueError(f"The new time must be an aware datetime, got {instant!r}.")
        with self._lock:
            self._now = instant.astimezone(UTC)

    def __repr__(self) -> str:
        return f"SimClock({self.now().isoformat()})"
