"""What the overview shows, read in a constant number of bounded queries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django.db.models import Q
from django.utils.timezone import get_default_timezone, is_aware, make_aware

from django_belay import client, conf, queues, schedules
from django_belay.contract.admission import Rate, WindowUse, units_spent, window_start
from django_belay.contract.cron import parse_schedule
from django_belay.contract.job import JSON
from django_belay.db import storage_for_client
from django_belay.engine.liveness import Standing, standing_of
from django_belay.inspection.recent import (
    Ends,
    QueueEnds,
    Spend,
    Spender,
    recent_ends,
    recent_spend,
    recent_spenders,
)
from django_belay.models import Job, RateWindow
from django_belay.queues import QueueInfo
from django_belay.schedules import Schedule
from django_belay.storage.base import NodeRow, QueueStats

HOUR: Final = timedelta(hours=1)
#: A scheduler looks every CRON_INTERVAL seconds; a slot that is later than this was missed.
LATE_AFTER: Final = timedelta(minutes=2)
#: Schedules whose last job is looked up; the others are on their own page.
MOST_SCHEDULES: Final = 100


@dataclass(slots=True, kw_only=True, frozen=True)
class Worker:
    """A worker process and how it stands."""

    node: NodeRow
    standing: Standing

    @property
    def facts(self) -> Mapping[str, Any]:
        """What it says of itself; nothing where that is no object."""
        return self.node.facts if isinstance(self.node.facts, Mapping) else {}

    @property
    def limits(self) -> Mapping[str, int]:
        """How many jobs it runs of each queue at most."""
        found = self.facts.get("queues")
        if not isinstance(found, Mapping):
            return {}
        return {name: limit for name, limit in found.items() if type(limit) is int}


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueFigures:
    """A queue.

    Attributes:
        ends: How its jobs ended lately.
        slots: How many jobs the live workers run of it at most; ``None`` where none serves it.
        rate_spent: Units of its rate that count as spent now.
    """

    name: str
    stats: QueueStats
    info: QueueInfo
    ends: QueueEnds = field(default_factory=QueueEnds)
    slots: int | None = None
    rate_spent: int = 0

    @property
    def is_idle(self) -> bool:
        """Whether nothing of it waits, runs or lies there as failed."""
        found = self.stats
        return not any(
            (
                found.ready,
                found.scheduled,
                found.running,
                found.awaiting,
                found.held,
                found.paused,
                found.failed,
            )
        )


@dataclass(slots=True, kw_only=True, frozen=True)
class ScheduleFigures:
    """A schedule, the job of its last slot, and the slot that nobody fired."""

    schedule: Schedule
    job: Job | None = None
    missed: datetime | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class Figures:
    """All of it, as of ``now``.

    Attributes:
        lapsed_at: When the oldest lease ran out that nobody has taken back.
        storage: How the storage stands, see ``Storage.facts``.
    """

    now: datetime
    queues: Sequence[QueueFigures]
    workers: Sequence[Worker]
    schedules: Sequence[ScheduleFigures]
    ends: Ends
    spend: Spend
    spenders: Sequence[Spender]
    lapsed_at: datetime | None
    storage: Mapping[str, JSON]


def read_figures() -> Figures:
    """Read them.

    Raises:
        StorageError, SchemaError: The storage does not answer, or is none of this version's.
    """
    now = conf.clock().now()
    storage = storage_for_client().storage
    workers = [Worker(node=node, standing=standing_of(node, now=now)) for node in storage.list_nodes()]
    ends = recent_ends(now=now, within=_within())
    return Figures(
        now=now,
        queues=_queues(workers, ends, now),
        workers=workers,
        schedules=_schedules(now),
        ends=ends,
        spend=recent_spend(now=now, hours=24),
        spenders=recent_spenders(now=now, within=HOUR),
        lapsed_at=_lapsed_at(now),
        storage=storage.facts(),
    )


def _within() -> timedelta:
    """An hour, or as long as ended jobs are kept."""
    kept = conf.get().retention
    return min(
        HOUR, *(max(kept.get(state) or HOUR, timedelta(minutes=1)) for state in ("succeeded", "failed"))
    )


def _lapsed_at(now: datetime) -> datetime | None:
    oldest = Job.objects.running().filter(lease_until__lte=now).order_by("lease_until")
    found: datetime | None = oldest.values_list("lease_until", flat=True).first()
    if found is None or is_aware(found):
        return found
    return make_aware(found, get_default_timezone())  # without USE_TZ the models give local time


# -- queues ------------------------------------------------------------------------------


def _queues(workers: Sequence[Worker], ends: Ends, now: datetime) -> list[QueueFigures]:
    stats = {one.queue: one for one in client.stats()}
    infos = {one.name: one for one in queues.list()}
    spent = _rates_spent(infos, now)
    slots: dict[str, int] = {}
    for worker in workers:
        if worker.standing == "working":
            for name, limit in worker.limits.items():
                slots[name] = slots.get(name, 0) + limit
    return [
        QueueFigures(
            name=name,
            stats=stats.get(name) or QueueStats(queue=name),
            info=infos.get(name) or QueueInfo(name=name),
            ends=ends.queues.get(name) or QueueEnds(),
            slots=slots.get(name),
            rate_spent=spent.get(name, 0),
        )
        for name in sorted({*stats, *infos, *ends.queues})
    ]


def _rates_spent(infos: Mapping[str, QueueInfo], now: datetime) -> dict[str, int]:
    """What counts as spent of each queue's rate, from the counters of all in one query."""
    rates = {
        name: info.effective.limits.rate
        for name, info in infos.items()
        if info.effective.limits.rate is not None
    }
    if not rates:
        return {}
    starts = {
        window_start(now, rate.period_s) - back * rate.period_s for rate in rates.values() for back in (0, 1)
    }
    buckets = {rate.bucket(name) for name, rate in rates.items()}
    windows = RateWindow.objects.filter(bucket__in=buckets, window_start__in=starts)
    counts = {
        (bucket, start): count
        for bucket, start, count in windows.values_list("bucket", "window_start", "count")
    }
    return {name: _spent(rate, rate.bucket(name), counts, now) for name, rate in rates.items()}


def _spent(rate: Rate, bucket: str, counts: Mapping[tuple[str, int], int], now: datetime) -> int:
    start = window_start(now, rate.period_s)
    used = WindowUse(
        current=counts.get((bucket, start), 0), previous=counts.get((bucket, start - rate.period_s), 0)
    )
    return units_spent(rate, used, now=now)


# -- schedules ---------------------------------------------------------------------------


def _schedules(now: datetime) -> list[ScheduleFigures]:
    found = schedules.list()[:MOST_SCHEDULES]
    last = Q()
    for schedule in found:
        if schedule.last_slot is not None:
            last |= Q(cron_name=schedule.name, cron_slot=schedule.last_slot)
    jobs = Job.objects.filter(last).only("state", "kind", "cron_name") if last else ()
    by_name = {job.cron_name: job for job in jobs}
    return [
        ScheduleFigures(schedule=one, job=by_name.get(one.name), missed=_missed(one, now)) for one in found
    ]


def _missed(schedule: Schedule, now: datetime) -> datetime | None:
    """The newest slot, where it should have been fired by now and was not."""
    known = [at for at in (schedule.last_slot, schedule.updated_at) if at is not None]
    if schedule.paused or schedule.problem is not None or not known:
        return None
    slots = parse_schedule(schedule.expression, schedule.timezone).until(now - LATE_AFTER)
    newest = next(slots, None)
    return newest if newest is not None and newest > max(known) else None
