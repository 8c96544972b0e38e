"""Simulate a host whose clock is not synchronized."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta

SKEW = timedelta(seconds=float(os.environ.get("SOAK_SKEW_S", "0")))


class SkewedClock:
    """A clock that adds ``SOAK_SKEW_S`` seconds to the system time."""

    def now(self) -> datetime:
        return datetime.now(UTC) + SKEW
