"""Read the end times of recorded sleeps and step backoffs."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.db.models import Case, F, Q, When, Window
from django.db.models.functions import RowNumber

from django_belay._api.timezones import to_utc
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


@dataclass(slots=True)
class Delay:
    """What a ready job parked for.

    Attributes:
        timer: The name of the sleep or backoff that ends when the job is due.
        rate: The name of the rate limit that it parked for, unless it has since slept or finished a step.
    """

    timer: str | None = None
    rate: str | None = None


def get_until(row: Mapping[str, Any]) -> datetime | None:
    """Return the end of a sleep or of a step's backoff, from a row whose ``content`` is the stored value."""
    if row["content"] is None or envelope.is_etf(bytes(row["content"])):
        return None
    value = unwrap(decode(row["content"]))
    return parse_timestamp(value.get("until") if isinstance(value, dict) else value)


def read_delays(jobs: Sequence[Job]) -> defaultdict[int, Delay]:
    """Return what each ready job parked for, by its ID. This takes at most one query."""
    delays: defaultdict[int, Delay] = defaultdict(Delay)
    due = {job.pk: job.ready_at for job in jobs if job.state == "ready" and job.ready_at and job.started_at}
    if not due:
        return delays
    # Timers are numbered separately, because other tasks may have finished any number of steps since one began.
    is_timer = Case(When(Q(name__startswith=SLEEP) | Q(name__startswith=RETRY), then=True), default=False)
    records = Step.objects.using(jobs[0]._state.db).filter(WAITS_AND_WORK, job_id__in=list(due))
    records = records.annotate(
        number=Window(RowNumber(), partition_by=("job_id", is_timer), order_by="-seq"),
        content=Case(When(name__startswith="$", then=F("value"))),
    )
    for row in records.filter(number__lte=MAX_TIMERS).order_by("seq").values("job_id", "name", "content"):
        delay, name = delays[row["job_id"]], row["name"]
        if name.startswith((SLEEP, RETRY)) and _is_due_at(row, due[row["job_id"]]):
            delay.timer = name
        delay.rate = _get_rate_name(row["content"]) if name.startswith(THROTTLED) else None
    return delays


def _is_due_at(row: Mapping[str, Any], due: datetime) -> bool:
    until = get_until(row)
    return until is not None and is_same_time(until, to_utc(due))


def _get_rate_name(content: bytes | None) -> str | None:
    value = decode(content)
    return value.get("rate") if isinstance(value, dict) else None


def would_wait_again(job: Job) -> bool:
    """Return whether a job only sleeps or waits for child jobs, which making it due does not change."""
    if (read_delays([job])[job.pk].timer or "").startswith(SLEEP):
        return not Job.objects.using(job._state.db).filter(is_retrying_step(), pk=job.pk).exists()
    return job.state == "awaiting" and job.await_name == CHILDREN_SIGNAL
