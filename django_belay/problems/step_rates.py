"""Read the current use of the limits in ``RATES``, for the admin and ``belay_stats``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

from django.db.models import BigIntegerField, Count, Exists, Func, Max, OuterRef, QuerySet, Sum
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Substr

from django_belay import conf
from django_belay.failures import stored_jobs
from django_belay.models import RateWindow, Signal
from django_belay.problems import legacy
from django_belay.records.quotas import Quota
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit, get_first_ticket_key
from django_belay.records.step_lines import KEY_END, SINCE_END, get_key_prefix, get_scope


@dataclass(frozen=True, slots=True, kw_only=True)
class RateUsage:
    """The state of one limit. Keys are stored only as hashes.

    Attributes:
        used: For each quota, the calls in its last period. For a limit per key, those of the busiest key.
        waiting: The jobs that wait for the limit, in place or parked.
        backlog: The time until the limit has served one call of each parked job, for the key that needs longest.
        paused_keys: The number of keys that a ``RetryAfter`` is holding back. A limit without keys has one.
        paused_until: When the last of those pauses ends.
    """

    name: str
    used: Mapping[Quota, int]
    waiting: int
    backlog: timedelta
    paused_keys: int
    paused_until: datetime | None

    @property
    def per_key(self) -> bool:
        return any(rate.per_key for rate in self.used)


class _UnixMs(Func):
    template = "floor(extract(epoch FROM %(expressions)s) * 1000)"
    output_field = BigIntegerField()

    def as_sqlite(self, compiler: Any, connection: Any, **extra: Any) -> Any:
        template = "round((julianday(%(expressions)s) - 2440587.5) * 86400000)"
        return self.as_sql(compiler, connection, template=template, **extra)


def read_usage(now: datetime) -> list[RateUsage]:
    """Return the state of each limit, ordered by name. One that has left ``RATES`` is listed while it has a line."""
    rates = conf.get().rates
    limits = {**_find_removed(list(rates)), **rates}
    return [_read_limit(name, quotas, now) for name, quotas in sorted(limits.items())]


def _get_signals(scope: str) -> QuerySet[Signal]:
    return Signal.objects.using(stored_jobs().db).filter(scope=scope).order_by()


def _find_removed(names: Sequence[str]) -> dict[str, Sequence[Quota]]:
    lines = _get_signals(LINE_SCOPE).exclude(payload__name__in=names)
    removed: dict[str, Sequence[Quota]] = {}
    for line in filter(None, lines.values_list("payload", flat=True)):
        limit = StepLimit.from_signature(line["name"], line["signature"], line["key_hash"])
        removed[limit.name] = [replace(quota, per_key=limit.is_per_key) for quota in limit.quotas]
    return removed


def _count_used(limit: StepLimit, quota: Quota, now: datetime) -> int:
    slice_prefix, current_slice = limit.get_slice(quota, now)
    slices = RateWindow.objects.using(stored_jobs().db).filter(
        bucket__startswith=slice_prefix, window_start__range=(to_ms(now) + 1, current_slice), count__gt=0
    )
    by_key = slices.values("bucket").annotate(units=Sum("count")).order_by("-units")
    return by_key.values_list("units", flat=True).first() or 0


def _read_limit(name: str, rates: Sequence[Quota], now: datetime) -> RateUsage:
    limit = StepLimit.from_rates(name, rates, "")
    rows = RateWindow.objects.using(stored_jobs().db)
    tickets = rows.filter(bucket__startswith=limit.ticket_bucket, window_start__gte=get_first_ticket_key(now))
    paused = rows.filter(bucket__startswith=limit.pause_bucket, window_start__gt=to_ms(now)).order_by()
    pauses = {
        get_key_prefix(bucket.rpartition(":")[2]): from_ms(until)
        for bucket, until in paused.values_list("bucket").annotate(Max("window_start"))
    }
    parked = _count_parked(name)
    used = {rate: _count_used(limit, rate, now) for rate in rates if rate.period_s}
    ends = [pauses.get(key, now) + _estimate_backlog(used, count) for key, count in parked.items()]
    return RateUsage(
        name=name,
        used=used,
        waiting=tickets.count() + sum(parked.values()),
        backlog=max([now, *ends, *legacy.read_bookings(limit, now)]) - now,
        paused_keys=len(pauses),
        paused_until=max(pauses.values(), default=None),
    )


def _estimate_backlog(used: Mapping[Quota, int], calls: int) -> timedelta:
    """Return the time for some calls at the pace of the slowest quota that has no room for them all."""
    paces = (rate.period_s / rate.allowed for rate, count in used.items() if count + calls > rate.allowed)
    return timedelta(seconds=calls * max(paces, default=0))


def _count_parked(name: str) -> dict[str, int]:
    """Return the number of waiters of each key that are parked (``step_lines.is_same_time()``) and not frozen."""
    jobs = stored_jobs().filter(pk=OuterRef("job"), state__in=("ready", "awaiting"))
    until = Cast(OuterRef("until"), BigIntegerField())
    parked = jobs.alias(change=_UnixMs("ready_at") - until).filter(change__range=(-1, 1))
    waiters = _get_signals(get_scope(name)).annotate(
        job=Cast(Substr("name", SINCE_END + 1), BigIntegerField()),
        until=KT("payload__until"),
    )
    by_key = waiters.filter(Exists(parked)).values(key=Substr("name", 1, KEY_END))
    return dict(by_key.annotate(jobs=Count("job", distinct=True)).values_list("key", "jobs"))
