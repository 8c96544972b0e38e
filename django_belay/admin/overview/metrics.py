"""The data for the overview page, loaded in a fixed number of bounded queries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django.db.models import Q, Sum

from django_belay import client, conf, queues, schedules
from django_belay._api.elixir import find_elixir_queues
from django_belay._api.timezones import to_aware
from django_belay.contract.admission import Rate, WindowUsage, units_spent, window_start
from django_belay.contract.cron import parse_schedule
from django_belay.contract.job import JSON
from django_belay.contract.slices import Slices
from django_belay.db import storage_for_client
from django_belay.engine.liveness import WorkerStatus, get_worker_status
from django_belay.failures import MAX_RETRYING, count_retrying
from django_belay.inspection.last_error import LastError
from django_belay.inspection.recent import (
    QueueOutcomes,
    RecentOutcomes,
    Spend,
    Spender,
    recent_outcomes,
    recent_spend,
    recent_spenders,
)
from django_belay.models import Job, JobQuerySet, RateWindow
from django_belay.queues import QueueInfo
from django_belay.registry import registry
from django_belay.schedules import Schedule
from django_belay.storage.base import NodeRow, QueueStats

HOUR: Final = timedelta(hours=1)
#: A run that is overdue by this much counts as missed. The scheduler polls every CRON_INTERVAL seconds.
LATE_AFTER: Final = timedelta(minutes=2)
#: Maximum number of schedules in the overview. The schedule list shows all of them.
MAX_SCHEDULES: Final = 100


@dataclass(slots=True, kw_only=True, frozen=True)
class Worker:
    """A worker process and its liveness status."""

    node: NodeRow
    status: WorkerStatus

    @property
    def stats(self) -> Mapping[str, Any]:
        """The statistics that the worker reported, or an empty mapping if they are malformed."""
        return self.node.facts if isinstance(self.node.facts, Mapping) else {}

    @property
    def limits(self) -> Mapping[str, int]:
        """The worker's concurrency for each queue."""
        limits = self.stats.get("queues")
        if not isinstance(limits, Mapping):
            return {}
        return {name: limit for name, limit in limits.items() if type(limit) is int}


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueMetrics:
    """The metrics of one queue.

    Attributes:
        retrying: The number of scheduled jobs that wait for a retry.
        outcomes: Counts of recently succeeded and failed jobs.
        expected_failures: How many of those failed with an error that the task declares as expected.
        expected_retries: How many of the retrying jobs asked for their retry.
        slots: The combined concurrency of active workers, or ``None`` if no worker serves the queue.
        rate_spent: The rate limit units currently used, by the busiest key if the limit is per key.
    """

    name: str
    stats: QueueStats
    info: QueueInfo
    retrying: int = 0
    outcomes: QueueOutcomes = field(default_factory=QueueOutcomes)
    expected_failures: int = 0
    expected_retries: int = 0
    slots: int | None = None
    rate_spent: int = 0

    @property
    def is_idle(self) -> bool:
        """Whether the queue has no unfinished or failed jobs."""
        stats = self.stats
        waiting = stats.ready or stats.scheduled or stats.awaiting or stats.held or stats.paused
        return not (waiting or stats.running or stats.failed)


@dataclass(slots=True, kw_only=True, frozen=True)
class ScheduleMetrics:
    """A schedule, its most recent job, and the time of its latest run if that run was missed."""

    schedule: Schedule
    job: Job | None = None
    missed: datetime | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class Metrics:
    """A snapshot of all overview data at ``now``.

    Attributes:
        oldest_expired_lease: The earliest expiry time among leases that have not been reclaimed.
        elixir_queues: The queues that contain Elixir jobs.
        storage: Backend statistics from ``Storage.stats()``.
    """

    now: datetime
    queues: Sequence[QueueMetrics]
    workers: Sequence[Worker]
    schedules: Sequence[ScheduleMetrics]
    outcomes: RecentOutcomes
    spend: Spend
    spenders: Sequence[Spender]
    oldest_expired_lease: datetime | None
    storage: Mapping[str, JSON]
    elixir_queues: frozenset[str] = frozenset()


def read_metrics() -> Metrics:
    """Load the overview data.

    Raises:
        StorageError: The storage backend is unavailable.
        SchemaError: The schema is incompatible with this version.
    """
    now = conf.clock().now()
    storage = storage_for_client().storage
    workers = [Worker(node=node, status=get_worker_status(node, now=now)) for node in storage.list_nodes()]
    outcomes = recent_outcomes(now=now, within=_reporting_window())
    return Metrics(
        now=now,
        queues=_queues(workers, outcomes, now),
        workers=workers,
        schedules=_schedules(now),
        outcomes=outcomes,
        spend=recent_spend(now=now, hours=24),
        spenders=recent_spenders(now=now, within=HOUR),
        oldest_expired_lease=_oldest_expired_lease(now),
        storage=storage.stats(),
        elixir_queues=find_elixir_queues(),
    )


def _reporting_window() -> timedelta:
    """Return the reporting window, which is one hour or the retention period if that is shorter."""
    retention = conf.get().retention
    return min(
        HOUR, *(max(retention.get(state) or HOUR, timedelta(minutes=1)) for state in ("succeeded", "failed"))
    )


def _oldest_expired_lease(now: datetime) -> datetime | None:
    oldest = Job.objects.running().filter(lease_until__lte=now).order_by("lease_until")
    expiry: datetime | None = oldest.values_list("lease_until", flat=True).first()
    return expiry and to_aware(expiry)  # Without USE_TZ, model fields hold local times.


def _queues(workers: Sequence[Worker], outcomes: RecentOutcomes, now: datetime) -> list[QueueMetrics]:
    stats = {item.queue: item for item in client.stats()}
    infos = {item.name: item for item in queues.list()}
    spent, retrying = _rates_spent(infos, now), count_retrying()
    expected_failures = _count_expected(
        Job.objects.failed().filter(finished_at__gt=now - _reporting_window())
    )
    expected_retries = _count_expected(Job.objects.retrying(now))
    slots: dict[str, int] = {}
    for worker in workers:
        if worker.status == "working":
            for name, limit in worker.limits.items():
                slots[name] = slots.get(name, 0) + limit
    return [
        QueueMetrics(
            name=name,
            stats=stats.get(name) or QueueStats(queue=name),
            info=infos.get(name) or QueueInfo(name=name),
            retrying=retrying[name],
            outcomes=outcomes.queues.get(name) or QueueOutcomes(),
            expected_failures=expected_failures[name],
            expected_retries=expected_retries[name],
            slots=slots.get(name),
            rate_spent=spent.get(name, 0),
        )
        for name in sorted({*stats, *infos, *outcomes.queues})
    ]


def _count_expected(jobs: JobQuerySet) -> Counter[str]:
    """Count by queue the jobs whose last error is expected. Only extensions mark errors as such."""
    if not registry.extensions:
        return Counter()
    expected = jobs.alias(flag=LastError("errors", part="expected")).exclude(flag="")
    return Counter(expected.order_by().values_list("queue", flat=True)[:MAX_RETRYING])


def _rates_spent(infos: Mapping[str, QueueInfo], now: datetime) -> dict[str, int]:
    """Return the rate limit units used by each queue, in a single query for the contract's limits."""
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
    return {
        name: _spent_in_slices(Slices(rate, name, now))
        if rate.strict
        else _spent(rate, rate.bucket(name), counts, now)
        for name, rate in rates.items()
    }


def _spent_in_slices(slices: Slices) -> int:
    def read(bucket: str, first: int, last: int) -> dict[int, int]:
        windows = RateWindow.objects.filter(bucket=bucket, window_start__range=(first, last))
        return dict(windows.values_list("window_start", "count"))

    rows = RateWindow.objects.filter(
        bucket__startswith=slices.slice_prefix, window_start__range=slices.slice_range, count__gt=0
    )
    by_key = rows.values("bucket").annotate(units=Sum("count")).order_by("-units")
    return slices.count_unsliced(read) + int(by_key.values_list("units", flat=True).first() or 0)


def _spent(rate: Rate, bucket: str, counts: Mapping[tuple[str, int], int], now: datetime) -> int:
    start = window_start(now, rate.period_s)
    used = WindowUsage(
        current=counts.get((bucket, start), 0), previous=counts.get((bucket, start - rate.period_s), 0)
    )
    return units_spent(rate, used, now=now)


def _schedules(now: datetime) -> list[ScheduleMetrics]:
    listed = schedules.list()[:MAX_SCHEDULES]
    last = Q()
    for schedule in listed:
        if schedule.last_slot is not None:
            last |= Q(cron_name=schedule.name, cron_slot=schedule.last_slot)
    jobs = Job.objects.filter(last).only("state", "kind", "cron_name") if last else ()
    by_name = {job.cron_name: job for job in jobs}
    return [
        ScheduleMetrics(schedule=item, job=by_name.get(item.name), missed=_missed(item, now))
        for item in listed
    ]


def _missed(schedule: Schedule, now: datetime) -> datetime | None:
    """Return the time of the latest scheduled run if it is overdue, otherwise ``None``."""
    known = [at for at in (schedule.last_slot, schedule.updated_at) if at is not None]
    # The last run of an external schedule is unknown once its job has been pruned.
    if schedule.is_external or schedule.paused or schedule.problem is not None or not known:
        return None
    if not schedule.has_expression:
        return None
    slots = parse_schedule(schedule.expression, schedule.timezone).until(now - LATE_AFTER)
    newest = next(slots, None)
    return newest if newest is not None and newest > max(known) else None
