"""The state of the queues, workers, schedules and storage, loaded in a fixed number of bounded queries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, cast

from django_belay import conf, queues, schedules
from django_belay._api.elixir import find_elixir_queues
from django_belay._api.formatting import DisplayCount
from django_belay._api.queue_stats import add_unwoken_jobs
from django_belay._api.timezones import to_utc
from django_belay.contract.admission import MAX_COUNT
from django_belay.contract.job import JSON, Signal
from django_belay.db import storage_for_client
from django_belay.engine.processes.liveness import GONE_AFTER, WorkerStatus, get_worker_status, hash_kind
from django_belay.engine.supervisor.scheduler import find_missed_slots
from django_belay.engine.worker.slots import share_slots
from django_belay.failures import MAX_RETRYING, count_retrying, stored_jobs
from django_belay.parsing.cron import CatchUp
from django_belay.problems.backlog import count_leased, find_backlog
from django_belay.problems.failing import FailingKind, find_exceeded_budgets, find_failing_kinds
from django_belay.problems.frozen_jobs import MismatchGroup, find_mismatch_groups
from django_belay.problems.missed_undos import KindMissedUndos, find_missed_undos
from django_belay.problems.overdue import OverdueKind, count_overdue, find_overdue_frozen
from django_belay.problems.rates import read_units_spent
from django_belay.problems.step_rates import RateUsage, read_usage
from django_belay.problems.unknown_kinds import count_unknown_kinds
from django_belay.problems.unread_messages import UnreadMessages, find_unread_messages
from django_belay.queues import QueueInfo
from django_belay.records.reserved import CLEANUP, DISCARDED_SCOPE, DIVERGED_SCOPE
from django_belay.registry import registry
from django_belay.schedules import Schedule
from django_belay.storage.base import CronRow, NodeRow, QueueStats, Storage
from django_belay.storage.base.backlog import Backlog

if TYPE_CHECKING:
    from django_belay.storage.postgres.store import PostgresStore

#: The limit that all queues share for each count of jobs that are not due. No problem depends on these counts.
WAITING_TOTAL: Final = 10_000
#: A run that is overdue by this much counts as missed. The scheduler polls every CRON_INTERVAL seconds.
LATE_AFTER: Final = timedelta(minutes=2)


@dataclass(kw_only=True, frozen=True)
class Worker:
    """A worker process and its liveness status."""

    node: NodeRow
    status: WorkerStatus

    @property
    def stats(self) -> Mapping[str, Any]:
        """The statistics that the worker reported, or an empty mapping if they are malformed."""
        return self.node.facts if isinstance(self.node.facts, Mapping) else {}

    @cached_property
    def limits(self) -> Mapping[str, int]:
        """The worker's concurrency for each queue."""
        return _read_counts(self.stats.get("queues"))

    @cached_property
    def fixed_limits(self) -> Mapping[str, int]:
        """Those of the ``limits`` that come from its command line, which a queue's runtime options can't change."""
        return _read_counts(self.stats.get("fixed"))

    @cached_property
    def running(self) -> Mapping[str, int]:
        """The number of slots that each queue occupies."""
        return _read_counts(self.stats.get("running_by_queue"))

    @property
    def unused(self) -> int:
        """The unused part of the process's concurrency. Its queues may allow fewer jobs."""
        return free if type(free := self.stats.get("free")) is int else sum(self.limits.values())

    def may_know(self, kind: str) -> bool:
        """Return whether the worker has a function for a kind, or its heartbeat lists no kinds."""
        kinds = self.stats.get("kinds")
        return not isinstance(kinds, list) or hash_kind(kind.removeprefix(CLEANUP)) in kinds


@dataclass(slots=True, kw_only=True, frozen=True)
class QueueMetrics:
    """The metrics of one queue.

    Attributes:
        retrying: The number of scheduled jobs that wait for a retry.
        has_more_retrying: Whether only some of those were counted.
        slots: The slots that it occupies or could take in active workers, or ``None`` if none serves it.
        shares_slots: Whether it would have more, but for the workers' ``CONCURRENCY``.
        paused_on: The nodes of its active workers, if it is paused on all of them.
        local_limit: The most jobs that another worker process could run, which is also a key's default limit.
        rate_spent: The rate limit units currently used, by the busiest key if the limit is per key.
        backlog: The due jobs that another worker could start now.
    """

    name: str
    stats: QueueStats
    info: QueueInfo
    retrying: int = 0
    has_more_retrying: bool = False
    slots: int | None = None
    shares_slots: bool = False
    paused_on: tuple[str, ...] = ()
    local_limit: int = MAX_COUNT
    rate_spent: int = 0
    backlog: Backlog = field(default_factory=Backlog)

    def count(self, state: str) -> DisplayCount:
        """Return the number of jobs in a state of ``stats``, or ``retrying`` or ``startable``.

        Retrying jobs don't count as ``scheduled``.
        """
        if state == "startable":
            is_all = self.backlog.count >= self.stats.ready
            return DisplayCount(self.backlog.count, has_more=is_all and self.count("ready").has_more)
        if state == "retrying":
            return DisplayCount(self.retrying, has_more=self.has_more_retrying)
        count: int = getattr(self.stats, state)
        stopped_at = self.stats.stopped_at
        has_more = stopped_at is not None and count >= stopped_at and state != "running"
        if state != "scheduled":
            return DisplayCount(count, has_more=has_more)
        if self.has_more_retrying:  # Any of the others may be retrying too.
            return DisplayCount(0, has_more=True)
        return DisplayCount(max(count - self.retrying, 0), has_more=has_more)

    @property
    def is_idle(self) -> bool:
        """Whether the queue has no unfinished or failed jobs."""
        stats = self.stats
        waiting = stats.ready or stats.scheduled or stats.awaiting or stats.held or stats.paused
        return not (waiting or stats.running or stats.failed)


@dataclass(slots=True, kw_only=True, frozen=True)
class Metrics:
    """A snapshot at ``now``.

    Attributes:
        missed_runs: The time of the latest run of each schedule that missed it, by name.
        oldest_expired_lease: The earliest expiry time among leases that have not been reclaimed.
        elixir_queues: The queues that contain Elixir jobs.
        divergences: The latest divergence of each kind that has had one.
        exceeded_budgets: The ID and kind of each job that has not failed, but whose budget has stopped a descendant.
        discarded: The number of failures of each kind that were dismissed because it had too many.
        unread_messages: The messages whose jobs have succeeded without reading them.
        missed_undos: The aborted jobs whose compensations may have missed some work.
        mismatches: The groups of jobs that a mismatch has frozen.
        overdue: The number of jobs that are past their deadline and not frozen, counted only if no worker is active.
        overdue_frozen: The frozen jobs whose deadline has passed.
        unknown_kinds: The number of unfinished jobs of each kind that their workers cannot run.
        step_rates: The state of each limit in ``RATES``.
        clock_skews: The seconds by which each wrong clock is ahead of the storage backend's, by node.
        storage: Backend statistics from ``Storage.stats()``.
    """

    now: datetime
    queues: Sequence[QueueMetrics]
    workers: Sequence[Worker]
    schedules: Sequence[Schedule]
    missed_runs: Mapping[str, datetime]
    failing: Sequence[FailingKind]
    oldest_expired_lease: datetime | None
    storage: Mapping[str, JSON]
    elixir_queues: frozenset[str] = frozenset()
    divergences: Sequence[Signal] = ()
    exceeded_budgets: Sequence[tuple[int, str]] = ()
    discarded: Sequence[Signal] = ()
    unread_messages: Sequence[UnreadMessages] = ()
    missed_undos: Sequence[KindMissedUndos] = ()
    mismatches: Sequence[MismatchGroup] = ()
    overdue: int = 0
    overdue_frozen: Sequence[OverdueKind] = ()
    unknown_kinds: Mapping[str, int] = field(default_factory=dict)
    step_rates: Sequence[RateUsage] = ()
    clock_skews: Mapping[str, int] = field(default_factory=dict)


def read_metrics() -> Metrics:
    """Load the current state.

    Raises:
        StorageError: The storage backend is unavailable.
        SchemaError: The schema is incompatible with this version.
    """
    now = conf.clock().now()
    storage = storage_for_client().storage
    workers = read_workers(storage, now)
    listed, elixir_queues = schedules.list(), find_elixir_queues()
    counts = add_unwoken_jobs(_count_jobs(storage, now), storage, now)
    return Metrics(
        now=now,
        queues=read_queues(workers, counts, now),
        workers=workers,
        schedules=listed,
        missed_runs=_missed_runs(storage, listed, now),
        failing=find_failing_kinds(),
        oldest_expired_lease=_oldest_expired_lease(now),
        storage=storage.stats(),
        elixir_queues=elixir_queues,
        mismatches=find_mismatch_groups([item.queue for item in counts if item.paused]),
        overdue=0 if any(worker.status == "working" for worker in workers) else count_overdue(storage, now),
        overdue_frozen=find_overdue_frozen(storage, now) if any(item.paused for item in counts) else (),
        unknown_kinds=count_unknown_kinds(workers, elixir_queues, now),
        divergences=storage.list_signals(DIVERGED_SCOPE),
        exceeded_budgets=find_exceeded_budgets(),
        discarded=storage.list_signals(DISCARDED_SCOPE),
        unread_messages=find_unread_messages(storage),
        missed_undos=find_missed_undos(),
        step_rates=read_usage(now),
        clock_skews=_find_clock_skews(storage, workers),
    )


def read_workers(storage: Storage, now: datetime) -> list[Worker]:
    return [Worker(node=node, status=get_worker_status(node, now=now)) for node in storage.list_nodes()]


def _find_clock_skews(storage: Storage, workers: Sequence[Worker]) -> dict[str, int]:
    """Return the skews that running workers report. Ignore their status, which relies on their clocks."""
    reports = [
        (worker.node, skew_s)
        for worker in workers
        if type(skew_s := worker.stats.get("clock_skew_s")) is int and worker.stats.get("state") != "stopped"
    ]
    if not reports:
        return {}
    oldest = storage.read_clock() - GONE_AFTER
    # A heartbeat has the time of a node that is behind, so allow for that to tell whether it is recent.
    return {
        node.node: skew_s
        for node, skew_s in reports
        if (node.beat_at - oldest).total_seconds() >= min(skew_s, 0)
    }


def _count_jobs(storage: Storage, now: datetime) -> list[QueueStats]:
    if conf.get().backend == conf.POSTGRES:
        return cast("PostgresStore", storage).queue_stats(now=now, waiting_total=WAITING_TOTAL)
    return storage.queue_stats(now=now)  # The journal keeps these counts up to date.


def _oldest_expired_lease(now: datetime) -> datetime | None:
    oldest = stored_jobs().running().filter(lease_until__lte=now).order_by("lease_until")
    expiry: datetime | None = oldest.values_list("lease_until", flat=True).first()
    return to_utc(expiry)


def _read_counts(value: object) -> dict[str, int]:
    """Return the valid counts in a heartbeat's mapping. Other SDKs may store any JSON."""
    items = value.items() if isinstance(value, Mapping) else ()
    return {name: count for name, count in items if type(count) is int}


def read_queues(workers: Sequence[Worker], counts: Sequence[QueueStats], now: datetime) -> list[QueueMetrics]:
    stats = {item.queue: item for item in counts}
    infos = {item.name: item for item in queues.list()}
    rates = {name: rate for name, info in infos.items() if (rate := info.effective.limits.rate) is not None}
    spent, retrying = read_units_spent(rates, now), count_retrying()
    has_limit = any(info.effective.limits.queue_limit is not None for info in infos.values())
    leased = count_leased(now) if has_limit else Counter[str]()
    served = {name for worker in workers if worker.status == "working" for name in worker.limits}
    is_partial, found = retrying.total() >= MAX_RETRYING, []
    for name in sorted({*stats, *infos, *served}):
        info, item = infos.get(name) or QueueInfo(name=name), stats.get(name) or QueueStats(queue=name)
        queue = _measure(info, item, workers, leased=leased[name], spent=spent.get(name, 0), now=now)
        found.append(
            replace(queue, retrying=retrying[name], has_more_retrying=is_partial and item.scheduled > 0)
        )
    return found


def read_queue(info: QueueInfo, now: datetime, *, job_id: int | None = None) -> QueueMetrics:
    """Return one queue's slots and backlog. With ``job_id``, that job counts as its only due job."""
    storage, limits, name, key = storage_for_client().storage, info.effective.limits, info.name, None
    leased = count_leased(now)[name]
    if job_id is None:
        counts = add_unwoken_jobs(_count_jobs(storage, now), storage, now)
        stats = next((item for item in counts if item.queue == name), QueueStats(queue=name))
    else:
        stats = QueueStats(queue=name, ready=1, running=leased)
        if limits.partition is not None:
            key = limits.partition.get_key(getattr(storage.get_job(job_id), limits.partition.column))
    spent = read_units_spent({name: limits.rate}, now, key=key or "")[name] if limits.rate else 0
    return _measure(info, stats, read_workers(storage, now), leased=leased, spent=spent, key=key, now=now)


def _measure(
    info: QueueInfo,
    stats: QueueStats,
    workers: Sequence[Worker],
    *,
    leased: int,
    spent: int,
    key: str | None = None,
    now: datetime,
) -> QueueMetrics:
    name = info.name
    serving = [worker for worker in workers if worker.status == "working" and name in worker.limits]
    claiming = [worker for worker in serving if worker.node.node not in info.paused_nodes]
    slots = sum(min(one.limits[name], one.running.get(name, 0) + one.unused) for one in claiming)
    local_limit = _get_local_limit(info, serving)
    return QueueMetrics(
        name=name,
        stats=stats,
        info=info,
        slots=slots if serving else None,
        shares_slots=slots < sum(worker.limits[name] for worker in claiming),
        paused_on=() if claiming else tuple(sorted({worker.node.node for worker in serving})),
        local_limit=local_limit,
        rate_spent=spent,
        backlog=find_backlog(
            stats, info, leased=leased, rate_spent=spent, local_limit=local_limit, key=key, now=now
        ),
    )


def _get_local_limit(info: QueueInfo, serving: Sequence[Worker]) -> int:
    if info.effective.limits.partition is None:
        return MAX_COUNT
    chunks = (one.options.chunk for one in registry if one.options.queue == info.name)
    slots = max([1, *(worker.limits[info.name] for worker in serving), *(info.effective.limit or ())])
    return slots * max((one.size for one in chunks if one), default=1)  # A whole chunk takes one slot.


def count_free_slots(workers: Sequence[Worker], queues: Sequence[QueueMetrics]) -> Counter[str]:
    """Return the number of jobs that each process could start, by incarnation.

    The room under a global limit or a rate limit is divided among the processes, so that the numbers add up.
    A limit per partition key is ignored, because a job with a new key could start.
    """
    free: Counter[str] = Counter()
    units: Counter[str] = Counter()  # Queues can share a rate limit.
    for queue in sorted(queues, key=lambda queue: queue.info.effective.limits.is_limited):
        name, info, limits, rooms = queue.name, queue.info, queue.info.effective.limits, {}
        for worker in workers:
            if worker.status == "working" and not (info.is_paused or worker.node.node in info.paused_nodes):
                key, room = worker.node.incarnation, worker.limits.get(name, 0) - worker.running.get(name, 0)
                rooms[key] = max(min(room, worker.unused - free[key]), 0)
        bucket = limits.rate.bucket(name) if limits.rate and not limits.has_key_rates else ""
        spent = max(queue.rate_spent, 0) + units[bucket]
        count = min(sum(rooms.values()), limits.get_queue_room(running=queue.stats.running, spent=spent).jobs)
        units[bucket] += count * max(limits.rate.estimate, 1) if limits.rate else 0
        free.update(share_slots(count, list(rooms.items())))
    return free


def _missed_runs(storage: Storage, listed: Sequence[Schedule], now: datetime) -> dict[str, datetime]:
    # The last run of an external schedule is unknown once its job has been pruned.
    active = [
        (_to_timing(item), item.last_slot)
        for item in listed
        if item.has_expression and not (item.is_external or item.paused or item.problem)
    ]
    return find_missed_slots(storage, active, now - LATE_AFTER) if active else {}


def _to_timing(item: Schedule) -> CronRow:
    return CronRow(
        name=item.name,
        expression=item.expression,
        kind=item.kind,
        input=None,
        opts=None,
        timezone=item.timezone,
        catch_up=cast(CatchUp, item.catch_up),
        updated_at=item.updated_at,
    )
