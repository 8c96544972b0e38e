"""Read the current use of the limits in ``RATES``, for the admin and ``belay_stats``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from django.db.models import BigIntegerField, Count, Exists, Max, OuterRef, Sum
from django.db.models.functions import Cast, Substr

from django_belay import conf
from django_belay.contract.admission import Rate
from django_belay.failures import stored_jobs
from django_belay.models import RateWindow, Signal
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit, get_ticket_expiry_ms
from django_belay.records.step_lines import KEY_END, SINCE_END, get_scope


@dataclass(frozen=True, slots=True, kw_only=True)
class RateUsage:
    """The state of one limit. Keys are stored only as hashes.

    Attributes:
        used: For each quota, the calls in its last period. For a limit per key, those of the busiest key.
        waiting: The jobs that wait for the limit, in place or parked.
        backlog: The time that the limit needs to serve one call of each parked job, for the key with the most.
        paused_keys: The number of keys that a ``RetryAfter`` is holding back. A limit without keys has one.
        paused_until: When the last of those pauses ends.
    """

    name: str
    used: Mapping[Rate, int]
    waiting: int
    backlog: timedelta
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
    parked = _count_parked(name, now)
    used = {rate: _count_used(StepLimit.from_rates(name, [rate], ""), now) for rate in rates}
    return RateUsage(
        name=name,
        used=used,
        waiting=sum(get_ticket_expiry_ms(*ticket) > to_ms(now) for ticket in tickets) + sum(parked),
        backlog=_estimate_backlog(used, max(parked, default=0)),
        paused_keys=pause["keys"],
        paused_until=pause["until"] and from_ms(pause["until"]),
    )


def _estimate_backlog(used: Mapping[Rate, int], calls: int) -> timedelta:
    """Return the time for some calls at the pace of the slowest quota that has no room for them all."""
    paces = (rate.period_s / rate.allowed for rate, count in used.items() if count + calls > rate.allowed)
    return timedelta(seconds=calls * max(paces, default=0))


def _count_parked(name: str, now: datetime) -> list[int]:
    """Return the number of jobs in the line of each key. The waiters of cancelled or frozen jobs don't count."""
    jobs = stored_jobs()
    parked = jobs.filter(pk=OuterRef("job"), state__in=("ready", "awaiting"), ready_at__gt=now)
    waiters = Signal.objects.using(jobs.db).filter(scope=get_scope(name))
    waiting = waiters.annotate(job=Cast(Substr("name", SINCE_END + 1), BigIntegerField())).filter(
        Exists(parked)
    )
    by_key = waiting.values(key=Substr("name", 1, KEY_END)).annotate(jobs=Count("job", distinct=True))
    return list(by_key.order_by().values_list("jobs", flat=True))
