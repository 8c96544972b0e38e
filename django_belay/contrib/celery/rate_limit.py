"""Enforce the ``rate_limit`` option of a task."""

from __future__ import annotations

from datetime import datetime, timedelta

#: A reserved start time expires after this long, so that delayed jobs do not start in a burst.
RESERVATION = timedelta(seconds=2)


class RateLimiter:
    """Spaces the starts of one task's jobs in this process, as Celery does in each worker."""

    def __init__(self) -> None:
        self._next: datetime | None = None
        self._reserved: dict[int, datetime] = {}  # In order of time.

    def reserve(self, job_id: int, *, per_second: float, now: datetime) -> datetime | None:
        """Return when the job may start, or ``None`` if it may start now."""
        while self._reserved and next(iter(self._reserved.values())) < now - RESERVATION:
            del self._reserved[next(iter(self._reserved))]
        if self._reserved.pop(job_id, None) is not None:
            return None
        start = max(self._next or now, now)
        self._next = start + timedelta(seconds=1 / per_second)
        if start == now:
            return None
        self._reserved[job_id] = start
        return start
