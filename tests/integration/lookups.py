"""Job lookups that go through the client, so they work on either storage backend."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from django_belay import client
from django_belay.contract.job import Job


def rows(**where: Any) -> list[Job]:
    """Return the jobs that match the ``client.list_jobs`` filters, oldest first."""
    return [handle.job for handle in client.list_jobs(**where, limit=10_000)][::-1]


def get_row(job_id: int) -> Job:
    return client.get_row(job_id)


def count(**where: Any) -> int:
    return len(rows(**where))


def is_close_to(actual: datetime | None, expected: datetime) -> bool:
    """Compare two timestamps to within a millisecond, which is the journal's precision."""
    return actual is not None and abs(actual - expected) <= timedelta(milliseconds=1)
