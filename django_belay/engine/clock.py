"""The source of the current time, which the engine and the client pass to the storage backend (§2)."""

import math
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import ClassVar, Final, Protocol

#: How far a worker's clock may be ahead of the storage backend's before the worker allows for that.
MAX_LEAD: Final = timedelta(seconds=10)
#: A smaller change of the lead or of the system clock is noise.
_MIN_CHANGE_S: Final = 1.0
_MEASURE_INTERVAL_S: Final = 60.0


class Clock(Protocol):
    """A thread-safe source of the current time, as an aware datetime in UTC."""

    def now(self) -> datetime: ...


class SystemClock:
    """The system clock, which must be accurate to within a few seconds (§2).

    Attributes:
        lead: How far it is ahead of the storage backend's clock, which only a worker's processes allow for. It
            applies to the whole process, so that the sleeps, retries and enqueues of jobs agree with the claims.
    """

    lead: ClassVar[timedelta] = timedelta(0)

    def now(self) -> datetime:
        return datetime.now(UTC) - self.lead


def measure_skew(clock: Clock, read_clock: Callable[[], datetime]) -> tuple[datetime, timedelta]:
    """Return a clock's time and how far it is ahead of the storage backend's, both without allowing for its ``lead``."""

    def read_own() -> datetime:
        return datetime.now(UTC) if type(clock) is SystemClock else clock.now()

    before, storage_time, after = read_own(), read_clock(), read_own()
    # Do not count the query's round-trip time as skew.
    now = min(max(storage_time, before), after)
    return now, now - storage_time


class LeadCheck:
    """Keeps ``SystemClock.lead`` up to date. Any other clock may be ahead on purpose, as a test's is."""

    def __init__(self, clock: Clock, read_clock: Callable[[], datetime]) -> None:
        self._clock, self._read_clock = clock, read_clock
        self._measured_at = -math.inf
        self._offset_s = 0.0

    def run(self) -> None:
        """Measure the lead if it is time to, or if the system clock has jumped. This may call the storage."""
        if type(self._clock) is not SystemClock:
            return
        now_s = time.monotonic()
        offset_s = time.time() - now_s
        if now_s - self._measured_at < _MEASURE_INTERVAL_S and abs(offset_s - self._offset_s) < _MIN_CHANGE_S:
            return
        _, skew = measure_skew(self._clock, self._read_clock)
        lead = skew if skew > MAX_LEAD else timedelta(0)
        if abs(lead - SystemClock.lead).total_seconds() > _MIN_CHANGE_S:
            SystemClock.lead = lead
        self._measured_at, self._offset_s = now_s, offset_s
