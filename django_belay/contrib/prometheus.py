"""Figures of queues, workers and the storage for Prometheus; needs the extra ``prometheus``.

::

    path("metrics/jobs/", metrics, {"token": os.environ["MONITOR_TOKEN"]})

A project that has a page of metrics already registers :class:`BelayCollector` there instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, get_args

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.views.decorators.http import require_safe
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector, CollectorRegistry

from django_belay import client, conf
from django_belay.contrib._prometheus_files import remove_dead_gauges
from django_belay.contrib.health import count_workers, require_watcher
from django_belay.db import storage_for_client
from django_belay.engine.liveness import Standing, standing_of
from django_belay.exceptions import BelayError
from django_belay.storage.base import NodeRow, QueueStats

#: Counts of a queue, as ``belay_stats`` names them.
STATES: Final = ("ready", "scheduled", "running", "awaiting", "held", "paused", "failed")


@transaction.non_atomic_requests
@require_safe
def metrics(request: HttpRequest, *, token: str | None = None, multiprocess: bool = False) -> HttpResponse:
    """Return the metrics in the format that the scraper requests.

    Args:
        token: Who sends it as ``Authorization: Bearer …`` may read, and who has ``belay.view_job``.
        multiprocess: Also export the metrics that processes record in ``PROMETHEUS_MULTIPROC_DIR``.
    """
    require_watcher(request, token)
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    if multiprocess:
        MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
        remove_dead_gauges()
    return HttpResponse(encode(registry), content_type=content_type)


class BelayCollector(Collector):
    """Reads the storage at each scrape. All processes see the same rows: scrape one of them."""

    def describe(self) -> Iterable[Metric]:
        """Nothing: to be registered asks no database."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """All figures; ``belay_up`` alone, as 0, where the storage does not answer."""
        now = conf.clock().now()
        try:
            storage = storage_for_client().storage
            found = [
                *_queues(client.stats(), now),
                *_workers(storage.list_nodes(), now),
                *_storage(storage.facts()),
            ]
        except BelayError:
            found = []
        yield GaugeMetricFamily("belay_up", "Whether the storage answers.", value=float(bool(found)))
        yield from found


def _queues(queues: Iterable[QueueStats], now: datetime) -> Iterator[Metric]:
    jobs = GaugeMetricFamily(
        "belay_jobs",
        "Jobs by queue and state; a long backlog is not counted to its end.",
        labels=("queue", "state"),
    )
    waits = GaugeMetricFamily(
        "belay_oldest_due_seconds", "How long the job that is due for longest waits.", labels=("queue",)
    )
    for queue in queues:
        for state in STATES:
            jobs.add_metric((queue.queue, state), getattr(queue, state))
        waited = now - queue.oldest_ready_at if queue.oldest_ready_at else None
        waits.add_metric((queue.queue,), max(waited.total_seconds(), 0.0) if waited else 0.0)
    yield jobs
    yield waits


def _workers(nodes: Sequence[NodeRow], now: datetime) -> Iterator[Metric]:
    standings = GaugeMetricFamily(
        "belay_workers", "Worker processes by how they stand.", labels=("standing",)
    )
    counts = count_workers(nodes, now=now)
    for standing in get_args(Standing):
        standings.add_metric((standing,), counts[standing])
    slots = GaugeMetricFamily("belay_worker_slots", "Slots of a worker process.", labels=("worker", "use"))
    ran = CounterMetricFamily("belay_worker_jobs", "Jobs that a worker process has run.", labels=("worker",))
    for node in nodes:
        if standing_of(node, now=now) != "gone":
            for use in ("running", "free", "stuck"):
                slots.add_metric((node.incarnation, use), _count(node.facts, use))
        ran.add_metric((node.incarnation,), _count(node.facts, "ran"))
    yield from (standings, slots, ran)


def _count(facts: Any, name: str) -> float:
    """A count of a worker's row, 0 where it has none: other SDKs write what they like."""
    value = facts.get(name) if isinstance(facts, Mapping) else None
    return float(value) if type(value) is int and abs(value) < 2**63 else 0.0


def _storage(facts: Mapping[str, Any]) -> Iterator[Metric]:
    """The numbers of ``belay_stats`` under their names."""
    for name, value in facts.items():
        if type(value) in (int, float) and not name.endswith("_pid"):
            unit = "_seconds" if name.endswith("_s") else ""
            yield GaugeMetricFamily(
                f"belay_storage_{name.removesuffix('_s')}{unit}", "See belay_stats.", value=float(value)
            )
