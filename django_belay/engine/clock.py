"""The source of the current time, which the engine and the client pass to the storage backend (§2)."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """A thread-safe source of the current time, as an aware datetime in UTC."""

    def now(self) -> datetime: ...


class SystemClock:
    """The system clock, which must be accurate to within a few seconds (§2)."""

    def now(self) -> datetime:
        return datetime.now(UTC)
