"""Prometheus metrics for queues, workers and the storage backend. Requires the `prometheus` extra.

```python
path("metrics/jobs/", metrics, {"token": os.environ["MONITOR_TOKEN"]})
```

If the project already has a metrics endpoint, add `BelayCollector` to its registry instead.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, get_args

from django.db import DatabaseError, transaction
from django.http import HttpRequest, HttpResponse
from django.views.decorators.http import require_safe
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector, CollectorRegistry

from django_belay import client, conf
from django_belay.contrib._prometheus_files import remove_dead_gauges
from django_belay.contrib.health import require_monitoring_access
from django_belay.db import storage_for_client, without_waiting_for_owner
from django_belay.engine.processes.liveness import WorkerStatus, get_worker_status
from django_belay.exceptions import BelayError
from django_belay.problems.metrics import QueueMetrics, Worker, count_free_slots, read_queues
from django_belay.problems.step_rates import RateUsage, read_usage, to_units
from django_belay.storage.base import QueueStats

#: The values of the ``state`` label, which are attributes of ``QueueStats``.
STATES: Final = ("ready", "scheduled", "running", "awaiting", "held", "paused", "failed")
_STORAGE_STATS: Final = (
    "rows", "dead_rows", "vacuumed_s", "transaction_s",  # PostgreSQL's. The others are the journal's.
    "last_sequence", "segments", "bytes", "base_bytes", "room_bytes", "last_write_s", "jobs_open", "jobs_finished",
    "restored_jobs", "rejected_writes", "index_lag_s",
)  # fmt: skip


@transaction.non_atomic_requests
@require_safe
def metrics(request: HttpRequest, *, token: str | None = None, multiprocess: bool = False) -> HttpResponse:
    """Return the metrics in the format that the scraper requests.

    Args:
        request: A GET or HEAD request.
        token: A secret that grants access when sent as `Authorization: Bearer <token>`. Users with the
            `belay.view_job` permission do not need it.
        multiprocess: Also export the metrics that processes record in `PROMETHEUS_MULTIPROC_DIR`.
    """
    require_monitoring_access(request, token)
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    registry = CollectorRegistry(auto_describe="name[]" in request.GET)
    registry.register(BelayCollector())
    if multiprocess:
        MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
        remove_dead_gauges()
    names = request.GET.getlist("name[]")
    return HttpResponse(
        encode(registry.restricted_registry(names) if names else registry), content_type=content_type
    )


class BelayCollector(Collector):
    """A collector that queries the storage backend on each scrape.

    Every process reports the same values, so scrape only one.
    """

    def describe(self) -> Iterable[Metric]:
        """Return the metrics without querying the database. A registry needs their names to filter them."""
        now = datetime.now(UTC)
        storage = _storage_metrics(dict.fromkeys(_STORAGE_STATS, 0))
        return [
            _up_metric(False),
            *_queue_metrics((), {}, now),
            *_backlog_metrics((), now),
            *_worker_metrics((), None),
            *_rate_metrics((), now),
            *storage,
        ]

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics, or only `belay_up` with the value 0 if the storage backend is unavailable."""
        families = _read_families()
        yield _up_metric(bool(families))
        yield from families


@without_waiting_for_owner()
def _read_families() -> list[Metric]:
    now = conf.clock().now()
    try:
        storage = storage_for_client().storage
        stats, nodes, retrying, free = client.stats(), storage.list_nodes(), None, None
        workers = [Worker(node=node, status=get_worker_status(node, now=now)) for node in nodes]
        rates: Sequence[RateUsage] = ()
        queues: Sequence[QueueMetrics] = ()
        with suppress(DatabaseError):  # The journal's index can be unreadable while the storage works.
            queues = read_queues(workers, stats, now)
            retrying = {queue.name: queue.retrying for queue in queues}
            free = count_free_slots(workers, queues)
            rates = read_usage(now)
        return [
            *_queue_metrics(stats, retrying, now),
            *_backlog_metrics(queues, now),
            *_worker_metrics(workers, free),
            *_rate_metrics(rates, now),
            *_storage_metrics(storage.stats()),
        ]
    except BelayError:
        return []


def _up_metric(is_up: bool) -> Metric:
    return GaugeMetricFamily("belay_up", "Whether the storage is available.", value=float(is_up))


def _queue_metrics(
    queues: Iterable[QueueStats], counts: Mapping[str, int] | None, now: datetime
) -> Iterator[Metric]:
    jobs = GaugeMetricFamily(
        "belay_jobs", "Number of jobs by queue and state. Large counts are capped.", labels=("queue", "state")
    )
    oldest_due = GaugeMetricFamily(
        "belay_oldest_due_seconds", "Time that the oldest due job has been waiting.", labels=("queue",)
    )
    retrying = GaugeMetricFamily(
        "belay_retrying_jobs", "Number of scheduled jobs that wait for a retry.", labels=("queue",)
    )
    for queue in queues:
        if counts is not None:
            retrying.add_metric((queue.queue,), counts[queue.queue])
        for state in STATES:
            jobs.add_metric((queue.queue, state), getattr(queue, state))
        waited = now - queue.oldest_ready_at if queue.oldest_ready_at else None
        oldest_due.add_metric((queue.queue,), max(waited.total_seconds(), 0.0) if waited else 0.0)
    yield from (jobs, retrying, oldest_due)


def _backlog_metrics(queues: Iterable[QueueMetrics], now: datetime) -> Iterator[Metric]:
    """Yield a sample for every known queue, because an autoscaler may treat a missing one as an error."""
    startable = GaugeMetricFamily(
        "belay_startable_jobs", "Number of due jobs that another worker could start now.", labels=("queue",)
    )
    oldest = GaugeMetricFamily(
        "belay_oldest_startable_seconds",
        "Time that the oldest job that could start now has been waiting.",
        labels=("queue",),
    )
    for queue in queues:
        startable.add_metric((queue.name,), queue.backlog.count)
        oldest.add_metric((queue.name,), max((now - (queue.backlog.since or now)).total_seconds(), 0.0))
    yield from (startable, oldest)


def _worker_metrics(processes: Sequence[Worker], free: Mapping[str, int] | None) -> Iterator[Metric]:
    workers = GaugeMetricFamily("belay_workers", "Worker processes by status.", labels=("standing",))
    counts = Counter(worker.status for worker in processes)
    for status in get_args(WorkerStatus):
        workers.add_metric((status,), counts[status])
    slots = GaugeMetricFamily("belay_worker_slots", "Slots of a worker process.", labels=("worker", "use"))
    jobs_run = CounterMetricFamily(
        "belay_worker_jobs", "Jobs that a worker process has run.", labels=("worker",)
    )
    for worker in processes:
        name = worker.node.incarnation
        if worker.status != "gone":
            for use in ("running", "stuck"):
                slots.add_metric((name, use), _get_counter(worker.stats, use))
            if free is not None:
                slots.add_metric((name, "free"), _get_counter(free, name))
        jobs_run.add_metric((name,), _get_counter(worker.stats, "ran"))
    yield from (workers, slots, jobs_run)


def _rate_metrics(rates: Iterable[RateUsage], now: datetime) -> Iterator[Metric]:
    waiting = GaugeMetricFamily(
        "belay_rate_waiting_jobs", "Number of jobs that wait for a step's rate limit.", labels=("rate",)
    )
    backlog = GaugeMetricFamily(
        "belay_rate_backlog_seconds",
        "Time that a step's rate limit needs for its parked jobs.",
        labels=("rate",),
    )
    pause = GaugeMetricFamily(
        "belay_rate_pause_seconds", "Time until the last pause of a step's rate limit ends.", labels=("rate",)
    )
    labels = ("rate", "unit", "period")
    used = GaugeMetricFamily(
        "belay_rate_used", "Units of a quota that are in use, by its busiest key.", labels=labels
    )
    allowed = GaugeMetricFamily("belay_rate_allowed", "Units that a quota allows that key.", labels=labels)
    for usage in rates:
        for quota, units in usage.used.items():
            names = (usage.name, quota.unit, str(quota.period_s or quota.resets))
            used.add_metric(names, float(to_units(quota, units)))
            allowed.add_metric(names, float(to_units(quota, quota.allowed)))
        pause.add_metric((usage.name,), ((usage.paused_until or now) - now).total_seconds())
        waiting.add_metric((usage.name,), usage.waiting)
        backlog.add_metric((usage.name,), usage.backlog.total_seconds())
    yield from (waiting, backlog, pause, used, allowed)


def _get_counter(stats: Mapping[str, Any], name: str) -> float:
    """Return a counter from a worker's stats, or 0 if it is invalid. Other SDKs may store any JSON."""
    value = stats.get(name)
    return float(value) if type(value) is int and abs(value) < 2**63 else 0.0


def _storage_metrics(stats: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield a gauge for each numeric storage statistic that ``belay_stats`` reports."""
    for name, value in stats.items():
        if type(value) in (int, float) and not name.endswith("_pid"):
            unit = "_seconds" if name.endswith("_s") else ""
            yield GaugeMetricFamily(
                f"belay_storage_{name.removesuffix('_s')}{unit}", "See belay_stats.", value=float(value)
            )
