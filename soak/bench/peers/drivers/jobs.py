"""The django_belay driver. Workers discover it by its name."""

import time
from pathlib import Path
from typing import Any

from django_belay import JobContext, client, job
from soak.bench.peers.drivers import models, probe


@job
def noop() -> None:
    probe.tick()


@job
async def async_noop() -> None:
    probe.tick()


@job
def wait() -> None:
    time.sleep(probe.IO_WAIT_S)
    probe.tick()


@job
def steps(ctx: JobContext) -> None:
    for number in range(probe.STEPS):
        ctx.step(f"step-{number}", probe.tick)


@job
def orm(number: int) -> None:
    models.increment(number)


@job
def latency(sent: float) -> None:
    probe.record_latency(sent)


def fill(name: str, count: int) -> None:
    jobs: dict[str, Any] = {"noop": noop, "async": async_noop, "wait": wait, "steps": steps, "orm": orm}
    models.create_tables(name)
    for batch in probe.batches(count):
        jobs[name].enqueue_many({"number": number} if name == "orm" else {} for number in batch)


def enqueue(seconds: float) -> dict[str, float]:
    result: dict[str, float] = {}
    for size in probe.timed_batches(seconds, result):
        if size == 1:
            noop.enqueue()
        else:
            noop.enqueue_many([{}] * size)
    return result


def send(count: int) -> None:
    for now in probe.send_times(count):
        latency.enqueue(now)


def produce() -> None:
    """Replace the jobs that the worker runs, so that the backlog keeps its size."""
    replaced = 0
    while True:
        if sum(probe.read_counters(Path()).values()) > replaced:
            noop.enqueue_many([{}] * probe.BATCH)
            replaced += probe.BATCH
        else:
            time.sleep(0.02)


def count_not_succeeded() -> int:
    queues = client.stats()
    assert all(queue.stopped_at is None for queue in queues), "The job counts are not exact."
    return sum(queue.ready + queue.scheduled + queue.running + queue.failed for queue in queues)
