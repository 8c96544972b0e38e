"""Read the current use of the limits in ``RATES``, for the admin and ``belay_stats``."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

from django.db.models import BigIntegerField, Count, Exists, Func, Max, Min, OuterRef, QuerySet, Sum
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Substr
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.formatting import format_dollars, format_number
from django_belay.contract.money import to_dollars
from django_belay.db import storage_for_client
from django_belay.failures import stored_jobs
from django_belay.models import RateWindow, Signal
from django_belay.problems import legacy
from django_belay.problems.rates import count_busiest_key
from django_belay.records.quotas import Quota
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import from_ms, hash_key, to_ms
from django_belay.records.step_limits import Refusal, StepLimit, get_first_ticket_key
from django_belay.records.step_lines import (
    KEY_END,
    QUEUE_END,
    SINCE_END,
    get_key_prefix,
    get_queue_prefix,
    get_scope,
)


class Parked(NamedTuple):
    """The jobs of one key and queue that are parked in a limit's line, with the sum of their estimates."""

    key: str
    queue: str
    jobs: int
    amount: int
    first_id: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RateUsage:
    """The state of one limit. Keys are stored only as hashes.

    Attributes:
        used: For each quota, the units that count against it. A limit per key has the quotas and units of its busiest key.
        waiting: The jobs that wait for the limit, in place or parked.
        backlog: The time until the limit has served one call of each parked job, for the key that needs longest.
        paused_keys: The number of keys that a ``RetryAfter`` is holding back. A limit without keys has one.
        paused_until: When the last of those pauses ends.
    """

    name: str
    used: Mapping[Quota, int]
    parked: Sequence[Parked]
    waiting: int
    backlog: timedelta
    paused_keys: int
    paused_until: datetime | None

    @property
    def per_key(self) -> bool:
        return any(rate.per_key for rate in self.used)

    def list_parked(self, queue: str) -> list[Parked]:
        """Return the parked jobs of a queue for each key, starting with the key that has the most."""
        digits = get_queue_prefix("", queue)[KEY_END:]
        return sorted(
            (one for one in self.parked if one.queue == digits), key=lambda one: (-one.jobs, one.first_id)
        )


def to_units(quota: Quota, amount: int) -> int | Decimal:
    """Convert a stored amount to a quota's unit."""
    return to_dollars(amount) if quota.unit == "usd" else amount


def format_units(quota: Quota, amount: int) -> str:
    return format_dollars(amount) if quota.unit == "usd" else format_number(amount)


def describe_quota(quota: Quota) -> str:
    """Return a phrase such as "500 per 60 s", "14 running" or "$200.00 a month"."""
    amount = format_units(quota, quota.allowed)
    if quota.unit == "tokens":
        amount = _("%(amount)s tokens") % {"amount": amount}
    if quota.is_cap:
        text = _("%(amount)s a day") if quota.resets == "daily" else _("%(amount)s a month")
    else:
        text = _("%(amount)s per %(period)s s") if quota.period_s else _("%(amount)s running")
    return text % {"amount": amount, "period": format_number(quota.period_s)}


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


def _count_used(limit: StepLimit, quota: Quota, state: Refusal, now: datetime) -> int:
    if not quota.period_s:
        return state.spent if quota.is_cap else state.running
    slice_prefix, current_slice = limit.get_slice(quota, now)
    return count_busiest_key(slice_prefix, (to_ms(now) + 1, current_slice))


def _find_busiest_key(limit: StepLimit, now: datetime) -> str:
    """Return the hash of the key that has spent the most of a cap, or that has the most running calls."""
    if limit.cap:
        top = storage_for_client().storage.list_cap_usage(limit, limit.cap.get_period(now), limit=1)
        return top[0].key_hash if top else hash_key("")
    holds = Signal.objects.using(stored_jobs().db).filter(scope__startswith=limit.hold_scope)
    scope = (
        holds.values("scope")
        .annotate(calls=Count("*"))
        .order_by("-calls")
        .values_list("scope", flat=True)
        .first()
    )
    return scope.removeprefix(limit.hold_scope) if scope else hash_key("")


def _read_limit(name: str, rates: Sequence[Quota], now: datetime) -> RateUsage:
    limit = StepLimit.from_rates(name, rates, "")
    rows = RateWindow.objects.using(stored_jobs().db)
    tickets = rows.filter(bucket__startswith=limit.ticket_bucket, window_start__gte=get_first_ticket_key(now))
    paused = rows.filter(bucket__startswith=limit.pause_bucket, window_start__gt=to_ms(now)).order_by()
    pauses = {
        get_key_prefix(bucket.rpartition(":")[2]): from_ms(until)
        for bucket, until in paused.values_list("bucket").annotate(Max("window_start"))
    }
    state = Refusal(name=name)
    if limit.has_holds:
        key_hash = _find_busiest_key(limit, now) if any(rate.per_key for rate in rates) else hash_key("")
        state = storage_for_client().storage.read_step_limit(replace(limit, key_hash=key_hash), now=now)
    used = {rate.for_key(state.own_cap): _count_used(limit, rate, state, now) for rate in rates}
    parked, calls, amounts = _find_parked(name), Counter[str](), Counter[str]()
    for one in parked:
        calls[one.key] += one.jobs
        amounts[one.key] += one.amount
    ends = [pauses.get(key, now) + _estimate_backlog(used, calls[key], amounts[key]) for key in calls]
    return RateUsage(
        name=name,
        used=used,
        parked=parked,
        waiting=tickets.count() + calls.total(),
        backlog=max([now, *ends, *legacy.read_bookings(limit, now)]) - now,
        paused_keys=len(pauses),
        paused_until=max(pauses.values(), default=None),
    )


def _estimate_backlog(used: Mapping[Quota, int], calls: int, tokens: int) -> timedelta:
    """Return the time for some calls at the pace of the slowest quota with a period that has no room for them all."""
    needs = {quota: tokens if quota.unit == "tokens" else calls for quota in used}
    times = (
        need * one.period_s / one.allowed
        for one, need in needs.items()
        if one.period_s and used[one] + need > one.allowed
    )
    return timedelta(seconds=max(times, default=0))


def _find_parked(name: str) -> list[Parked]:
    """Return the waiters that are parked (``step_lines.is_same_time()``) and not frozen."""
    jobs = stored_jobs().filter(pk=OuterRef("job"), state__in=("ready", "awaiting"))
    until = Cast(OuterRef("until"), BigIntegerField())
    parked = jobs.alias(change=_UnixMs("ready_at") - until).filter(change__range=(-1, 1))
    waiters = _get_signals(get_scope(name)).annotate(
        job=Cast(Substr("name", SINCE_END + 1), BigIntegerField()),
        until=KT("payload__until"),
    )
    groups = waiters.filter(Exists(parked)).values_list(Substr("name", 1, QUEUE_END))
    amount = Sum(Cast(KT("payload__amount"), BigIntegerField()), default=0)
    rows = groups.annotate(jobs=Count("job", distinct=True), amount=amount, first_id=Min("job"))
    return [Parked(prefix[:KEY_END], prefix[KEY_END:], *counts) for prefix, *counts in rows]
