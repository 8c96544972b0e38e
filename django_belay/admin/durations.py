"""How long a job ran."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from django.db.models import Q

from django_belay._api.formatting import format_duration

#: True for a job that has an error or a cancellation before its latest run. Annotate it as ``was_retried``.
WAS_RETRIED: Final = Q(errors__1__isnull=False) | Q(
    errors__0__isnull=False, state__in=("running", "succeeded")
)


def format_elapsed(job: Any, now: datetime) -> str:
    """Format the time from a job's start until it finished, or until now if it is running.

    Only the first start is stored. So that a retried job's idle time does not count, its latest run is measured
    from when it became due, and shown as an upper bound. Its cancellation may have come before any such run.
    """
    if job.started_at is None or not (job.finished_at or job.state == "running"):
        return ""
    end = job.finished_at or now
    if not job.was_retried:
        return format_duration(end - job.started_at)
    due = max(job.ready_at or job.started_at, job.started_at)
    return "" if job.state == "cancelled" or due > end else f"≤\xa0{format_duration(end - due)}"
