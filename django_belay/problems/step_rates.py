"""Read the current use of the limits in ``RATES``, for the admin and ``belay_stats``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from django.db.models import Count, Max, Sum

from django_belay import conf
from django_belay.contract.admission import Rate
from django_belay.failures import stored_jobs
from django_belay.models import RateWindow, Signal
from django_belay.records.reserved import BOOKING_SCOPE
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit, get_ticket_expiry_ms

#: The number of keys whose bookings are read.
MAX_BOOKINGS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class RateUsage:
    """The state of one limit. Keys are stored only as hashes.

    Attributes:
        used: For each quota, the calls in its last period. For a limit per key, those of the busiest key.
        waiting: The callers that are next in line. Jobs that are parked until a later turn are not included.
        booked_until: When the last of those turns ends.
        paused_keys: The number of keys that a ``RetryAfter`` is holding back. A limit without keys has one.
        paused_until: When the last of those pauses ends.
    """

    name: str
    used: Mapping[Rate, int]
    waiting: int
    booked_until: datetime | None
    paused_keys: int
    paused_until: datetime | None

    @property
    def per_key(self) -> bool:
        return any(rate.per_key for rate in self.used)


def read_usage(now: datetime) -> list[RateUsage]:
    """Return the state of each limit, ordered by name."""
    return [_read_limit(name, rates, now) for name, rates in sorted(conf.get().rates.items())]


def _count_used(quota: StepLimit, now: datetime) -> int:
    slice_prefix, current_slice = quota.get_slice(now)
    slices = RateWindow.objects.using(stored_jobs().db).filter(
        bucket__startswith=slice_prefix, window_start__range=(to_ms(now) + 1, current_slice), count__gt=0
    )
    by_key = slices.values("bucket").annotate(units=Sum("count")).order_by("-units")
    return by_key.values_list("units", flat=True).first() or 0


def _read_limit(name: str, rates: Sequence[Rate], now: datetime) -> RateUsage:
    limit = StepLimit.from_rates(name, rates, "")
    rows = RateWindow.objects.using(stored_jobs().db)
    tickets = rows.filter(bucket__startswith=limit.ticket_bucket).values_list("window_start", "count")
    pauses = rows.filter(bucket__startswith=limit.pause_bucket, window_start__gt=to_ms(now))
    pause = pauses.aggregate(keys=Count("bucket", distinct=True), until=Max("window_start"))
    return RateUsage(
        name=name,
        used={rate: _count_used(StepLimit.from_rates(name, [rate], ""), now) for rate in rates},
        waiting=sum(get_ticket_expiry_ms(*ticket) > to_ms(now) for ticket in tickets),
        booked_until=_read_last_booking(limit, now),
        paused_keys=pause["keys"],
        paused_until=pause["until"] and from_ms(pause["until"]),
    )


def _read_last_booking(limit: StepLimit, now: datetime) -> datetime | None:
    jobs = stored_jobs()
    signals = Signal.objects.using(jobs.db).filter(
        scope=BOOKING_SCOPE, name__startswith=limit.identity, name__endswith=limit.booking_suffix
    )
    payloads = signals.order_by("-inserted_at").values_list("payload", flat=True)[:MAX_BOOKINGS]
    ends = {
        booking["job"]: from_ms(booking["until"]) for booking in payloads if booking["until"] > to_ms(now)
    }
    unfinished = jobs.filter(pk__in=ends, finished_at=None).values_list("pk", flat=True)
    return max((ends[job_id] for job_id in unfinished), default=None)
