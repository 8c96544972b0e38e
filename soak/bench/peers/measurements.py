"""The measurements. Each yields its metrics, and raises an error unless the work was really done."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import psutil

from soak.bench.peers.deployment import Deployment
from soak.bench.peers.drivers import probe
from soak.bench.peers.servers import MeasurementError
from soak.bench.peers.systems import DRIVERS, JOURNAL

Metrics = dict[str, Any]

WARM_UP_S = 0.3
DRAIN_S = 2.0
ENQUEUE_S = 1.0
LATENCY_JOBS = 80
SUSTAINED_MINUTES = 10
MIB = 2**20

CONNECTIONS = """
    SELECT count(*) FROM pg_stat_activity
     WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""
TABLE_STATS = """
    SELECT pg_total_relation_size(relid), n_tup_del, autovacuum_count
      FROM pg_stat_user_tables WHERE relname = 'belay_jobs'
"""
UNSUCCESSFUL = "SELECT count(*) FROM belay_jobs WHERE state <> 'succeeded' OR attempt > 1"


def drain(deployment: Deployment, scale: float) -> Iterator[Metrics]:
    case = deployment.case
    ticks_per_job = probe.STEPS if case.job == "steps" else 1
    total = case.backlog * ticks_per_job
    deployment.start_workers()
    # Each process starts threads and opens connections during its first jobs.
    start, first = _observe(deployment, WARM_UP_S * max(1, case.processes / 2), 0.25 * total)
    end, last = _observe(deployment, DRAIN_S * scale, 0.9 * total)
    if case.system is JOURNAL:
        usage = _usage(deployment)
        succeeded = case.backlog - deployment.call("count_not_succeeded")
    else:
        succeeded = deployment.count(case.system.succeeded_sql)
        usage = _usage(deployment)
    if last <= first:
        raise MeasurementError("No jobs ran during the measurement.")
    check_acks(last // ticks_per_job, succeeded, slots=case.concurrency * case.processes)
    if case.job == "orm" and deployment.count("SELECT sum(value) FROM drivers_counter") < last:
        raise MeasurementError("Some of the jobs' writes are missing.")
    yield {"rate": (last - first) / (end - start), **usage}


def check_acks(ran: int, succeeded: int, *, slots: int) -> None:
    """Reject a rate that was reached by failing jobs or by postponing their acks."""
    if not succeeded or ran - succeeded > 3 * slots + 0.02 * ran:
        raise MeasurementError(f"{ran} jobs ran, but only {succeeded} are stored as succeeded.")


def enqueue(deployment: Deployment, scale: float) -> Iterator[Metrics]:
    metrics = deployment.call("enqueue", ENQUEUE_S * scale)
    enqueued, stored = metrics.pop("enqueued"), deployment.count(deployment.case.system.enqueued_sql)
    if stored != enqueued:
        raise MeasurementError(f"{enqueued} jobs were enqueued, but {stored} are stored.")
    yield metrics


def latency(deployment: Deployment, scale: float) -> Iterator[Metrics]:
    count = max(1, round(LATENCY_JOBS * scale))
    (deployment.directory / probe.LATENCIES).touch()
    deployment.start_workers()
    deployment.call("send", count, timeout=20 + count / 5)
    yield {"latencies": probe.read_latencies(deployment.directory)[probe.WARM_UP_CALLS :]}


def sustained(deployment: Deployment, scale: float) -> Iterator[Metrics]:
    """Yield one result per minute while a producer keeps the worker busy."""
    deployment.start(f"{DRIVERS} jobs produce")
    deployment.start_workers()
    start, first = _sample(deployment)
    for minute in range(1, SUSTAINED_MINUTES + 1):
        time.sleep(60 * scale)
        end, last = _sample(deployment)
        ((size, pruned, vacuums),) = deployment.connection.execute(TABLE_STATS)
        yield {
            "minute": minute * scale,
            "rate": (last - first) / (end - start),
            "ran": last,
            "table_mib": size / MIB,
            "pruned": pruned,
            "rows": deployment.case.backlog + last - pruned,
            "autovacuums": vacuums,
            "worker_rss": _usage(deployment)["worker_rss"],
        }
        start, first = end, last
    if deployment.count(UNSUCCESSFUL) > deployment.case.backlog + 2 * probe.BATCH:
        raise MeasurementError("Jobs failed, were retried or were not acked.")
    if scale >= 1 and not (pruned and vacuums):
        raise MeasurementError("Pruning or autovacuum did not run.")


def _sample(deployment: Deployment) -> tuple[float, int]:
    count = sum(deployment.counters().values())
    return time.perf_counter(), count


def _observe(deployment: Deployment, seconds: float, limit: float) -> tuple[float, int]:
    """Return the time and the count after ``seconds``, or as soon as the count reaches ``limit``."""
    deadline = time.perf_counter() + seconds
    while True:
        time.sleep(0.05)
        now, count = _sample(deployment)
        if now >= deadline or count >= limit:
            return now, count


def _usage(deployment: Deployment) -> Metrics:
    """Return the number of connections, and the memory in MiB of the largest worker process and its parent."""
    memory = {
        process.pid: process.memory_full_info()
        for root in deployment.processes
        for process in (root, *root.children(recursive=True))
    }
    worker = max(deployment.counters(), key=lambda pid: memory[pid].rss)
    usage = {
        "connections": deployment.count(CONNECTIONS),
        "total_pss": sum(info.pss for info in memory.values()) / MIB,
    }
    for role, pid in (("worker", worker), ("supervisor", psutil.Process(worker).ppid())):
        if pid in memory:
            usage |= {f"{role}_rss": memory[pid].rss / MIB, f"{role}_pss": memory[pid].pss / MIB}
    return usage
