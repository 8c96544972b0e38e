"""Read the times that 1.2 stored for the jobs that wait for a step's rate limit."""

from datetime import datetime
from typing import Final

from django_belay.failures import stored_jobs
from django_belay.models import Signal
from django_belay.records.reserved import BOOKING_SCOPE
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit

#: The number of keys whose bookings are read.
MAX_BOOKINGS: Final = 500


def read_bookings(limit: StepLimit, now: datetime) -> list[datetime]:
    """Return the last time that was booked for each key, unless that job has finished."""
    signals = Signal.objects.using(stored_jobs().db).filter(
        scope=BOOKING_SCOPE, name__startswith=limit.identity
    )
    payloads = signals.order_by("-inserted_at").values_list("payload", flat=True)[:MAX_BOOKINGS]
    ends = {one["job"]: from_ms(one["until"]) for one in payloads if one and one["until"] > to_ms(now)}
    unfinished = stored_jobs().filter(pk__in=ends, finished_at=None).values_list("pk", flat=True)
    return [ends[job_id] for job_id in unfinished]
