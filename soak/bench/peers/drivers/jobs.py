"""The django_belay driver. Workers discover it by its name."""

import time
from pathlib import Path
from typing import Any

from django.core.management import call_command
from django.db import transaction

from django_belay import Budget, Cost, JobContext, Workflow, job, step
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
def io(tenant: int = 0) -> None:
    time.sleep(probe.SHORT_WAIT_S)
    probe.tick()


@job
def for_tenant(tenant: int) -> None:
    probe.tick()


@step
def one_step() -> None:
    probe.tick()


@job
def steps() -> None:
    for _ in range(probe.STEPS):
        one_step()


@job(budget=Budget(usd=100))
def paid(ctx: JobContext) -> None:
    for number in range(probe.STEPS):
        ctx.step(f"step-{number}", probe.tick, cost=Cost(usd="0.01"))


@job
def parent(ctx: JobContext) -> None:
    # Without a higher priority, the children would run only after every parent in the backlog had started.
    ctx.map_children("parts", noop.using(priority=-1), [{}] * probe.CHILDREN)
    probe.tick()


@job
def echo(ctx: JobContext) -> None:
    for _ in range(probe.STEPS):
        message = ctx.receive()
        ctx.reply(message, message.payload)
        probe.tick()


@job
def orm(number: int) -> None:
    models.increment(number)


@job
async def aorm(number: int) -> None:
    await models.aincrement(number)


@job
def latency(sent: float) -> None:
    probe.record_latency(sent)


@step
def answer() -> str:
    return probe.make_answer()


@step
def poll(number: int) -> int:
    return number


@job
def child(number: int) -> int:
    return number


@job(wait_in_place=1)
def chat(ctx: JobContext, count: int) -> int:
    total = 0
    for _ in range(count):
        message = ctx.receive()
        ctx.reply(message, len(answer()))
        total += message.payload
    return total


@job(wait_in_place=1)
def calls(ctx: JobContext, count: int) -> int:
    return sum(ctx.call(child, number) for number in range(count))


@job(wait_in_place=1)
def polls(ctx: JobContext, count: int) -> int:
    total = 0
    for number in range(count):
        total += poll(number)
        ctx.sleep("pause", probe.POLL_SLEEP_S)
    return total


def fill(name: str, count: int) -> None:
    models.create_tables(name)
    if name in ("tenants", "noisy"):
        call_command("belay_migrate", verbosity=0)  # It creates the partition's index.
    if count:
        add_backlog(name, count)


def add_backlog(name: str, count: int) -> None:
    """Enqueue a workload that has ``count`` jobs, including those that its jobs will spawn."""
    if name == "flow":
        with transaction.atomic():
            for _ in range(count // 2):
                flow = Workflow()
                flow.add("second", noop, deps=[flow.add("first", noop)])
                flow.enqueue()
    elif name == "messages":
        handles = [echo.enqueue() for _ in range(count)]
        with transaction.atomic():
            for handle in handles:
                for number in range(probe.STEPS):
                    handle.send(number)
    else:
        function, inputs = _inputs(name, count)
        for batch in probe.batches(len(inputs)):
            function.enqueue_many(inputs[batch.start : batch.stop])


def _inputs(name: str, count: int) -> tuple[Any, list[dict[str, int]]]:
    if name == "children":
        return parent, [{}] * (count // (1 + probe.CHILDREN))
    if name in ("tenants", "noisy"):
        return io if name == "noisy" else for_tenant, [{"tenant": key} for key in probe.tenants(name, count)]
    if name in ("orm", "aorm"):
        return orm if name == "orm" else aorm, [{"number": number} for number in range(count)]
    jobs = {"noop": noop, "async": async_noop, "wait": wait, "io": io, "steps": steps, "paid": paid}
    return jobs[name], [{}] * count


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


def long_jobs(name: str, counts: list[int]) -> list[float]:
    def run(count: int) -> float:
        started = time.perf_counter()
        handle = {"chat": chat, "calls": calls, "polls": polls}[name].enqueue(count)
        return probe.time_items(
            name, count, started, lambda number: handle.send(number).reply(), handle.result
        )

    return [run(count) for count in counts]


def produce() -> None:
    """Replace the jobs that the worker runs, so that the backlog keeps its size."""
    replaced = 0
    while True:
        if sum(probe.read_counters(Path()).values()) > replaced:
            noop.enqueue_many([{}] * probe.BATCH)
            replaced += probe.BATCH
        else:
            time.sleep(0.02)
