"""The PGQueuer driver."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver, Driver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from soak.bench.peers.drivers import probe


async def _connect() -> Driver:
    return AsyncpgDriver(await asyncpg.connect(os.environ["BENCH_DSN"]))


@asynccontextmanager
async def create() -> AsyncIterator[PgQueuer]:
    app = PgQueuer(await _connect())

    # One entrypoint serves all scenarios, because each one adds to the cost of a dequeue.
    @app.entrypoint("noop", concurrency_limit=10 if os.environ["BENCH_LIMIT"] == "global" else 0)
    async def noop(job: Job) -> None:
        if job.payload:
            probe.record_latency(float(job.payload))
        else:
            probe.tick()

    yield app


async def fill(name: str, count: int) -> None:
    queries = Queries(await _connect())
    await queries.install()
    for size in map(len, probe.batches(count)):
        await queries.enqueue([name] * size, [None] * size, [0] * size)


async def enqueue(seconds: float) -> dict[str, float]:
    queries = Queries(await _connect())
    result: dict[str, float] = {}
    for size in probe.timed_batches(seconds, result):
        if size == 1:
            await queries.enqueue("noop", None)
        else:
            await queries.enqueue(["noop"] * size, [None] * size, [0] * size)
    return result


async def send(count: int) -> None:
    queries = Queries(await _connect())
    for now in probe.send_times(count):
        await queries.enqueue("noop", str(now).encode())


async def repeat_enqueue() -> None:
    queries = Queries(await _connect())
    while True:
        await queries.enqueue("noop", None)
        probe.tick()
