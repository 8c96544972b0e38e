"""Read the end times of recorded sleeps and step backoffs."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from django.db.models import F, Q

from django_belay.contract import envelope
from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.models import Job, Step
from django_belay.queries.retrying import is_retrying_step
from django_belay.records.reserved import RETRY, SLEEP, THROTTLED
from django_belay.records.step_history import unwrap
from django_belay.records.wait_record import is_same_time

from .states import WAITS_AND_WORK
from .times import parse_timestamp
from .values import decode

#: The number of a job's latest sleeps and backoffs that are searched for the one that it waits for.
MAX_TIMERS: Final = 100


def get_until(row: dict[str, Any]) -> datetime | None:
    """Return the end of a sleep or of a step's backoff, from a row whose ``content`` is the stored value."""
    if row["content"] is None or envelope.is_etf(bytes(row["content"])):
        return None
    value = unwrap(decode(row["content"]))
    return parse_timestamp(value.get("until") if isinstance(value, dict) else value)


def is_due_at(row: dict[str, Any], due: datetime) -> bool:
    """Return whether a sleep or a backoff ends at ``due``."""
    until = get_until(row)
    return until is not None and is_same_time(until, due)


def find_timer(job: Job) -> str | None:
    """Return the name of the sleep or backoff that ends when a ready job is due."""
    if job.state != "ready" or job.ready_at is None or job.started_at is None:
        return None
    is_timer = Q(name__startswith=SLEEP) | Q(name__startswith=RETRY)
    timers = Step.objects.using(job._state.db).filter(is_timer, job_id=job.pk).order_by("-seq")
    rows = timers.values("name", content=F("value"))[:MAX_TIMERS]
    return next((row["name"] for row in rows if is_due_at(row, job.ready_at)), None)


def find_awaited_rate(job: Job) -> str | None:
    """Return the name of the rate limit that a job parked for, unless it has since slept or finished a step."""
    steps = Step.objects.using(job._state.db).filter(job_id=job.pk)
    last = steps.filter(WAITS_AND_WORK).order_by("-seq").values_list("name", flat=True).first()
    if last is None or not last.startswith(THROTTLED):
        return None
    return get_rate_name(steps.filter(name=last).values_list("value", flat=True).first())


def get_rate_name(content: bytes | None) -> str | None:
    """Return the name of the rate limit in the stored value of a throttled call's record."""
    value = decode(content)
    return value.get("rate") if isinstance(value, dict) else None


def would_wait_again(job: Job) -> bool:
    """Return whether a job only sleeps or waits for child jobs, which making it due does not change."""
    if (find_timer(job) or "").startswith(SLEEP):
        return not Job.objects.using(job._state.db).filter(is_retrying_step(), pk=job.pk).exists()
    return job.state == "awaiting" and job.await_name == CHILDREN_SIGNAL
