"""A worker process that runs each workload in lockstep and logs its round trips to PostgreSQL per job.

The claim loop, the jobs and the ack writer take turns, so the size of a batch does not depend on the machine's load.
"""

from __future__ import annotations

import json
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any
from unittest import mock

import django
from django.db import connection

from django_belay import Budget, Cost, JobContext, Workflow, client, conf, db, job, step
from django_belay.db.job_connections import JobConnections
from django_belay.engine.clock import SystemClock
from django_belay.engine.durable.history import step_records
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.services import Services
from django_belay.engine.worker.process import WorkerProcess, new_incarnation
from django_belay.management.processes.hooks import worker_hooks
from django_belay.management.processes.worker import Overrides, prepare_for_jobs
from django_belay.registry import registry
from soak.distance import Distance
from soak.proxy import dial
from tests.integration.workers import eventually

JOBS = 60
STEPS = 10
TURNS = 30
PAUSE = timedelta(milliseconds=30)
#: The worker's settings. Jobs that use the ORM run one at a time, so that they need no new connections.
SETTINGS = {
    "ENCRYPTION_KEYS": [],  # With keys, sending a message first reads whether its recipient is encrypted.
    "LEASE_TTL": 600,
    "QUEUES": {
        "plain": 10,
        "serial": 1,
        "global": {"limit": 10, "global_limit": 10},
        "rate": {"limit": 10, "rate": {"allowed": 10**7, "period": 60}},
        "tenants": {"limit": 10, "global_limit": 2, "partition": ["input", "tenant"]},
    },
}
#: Overrides for whatever depends on timing: which concurrent steps share a statement, and limits on waiting and reuse.
CONSTANTS = {
    "django_belay.storage.postgres.coalescing.MAX_BATCH_SIZE": 1,
    "django_belay.engine.worker.acks.DEFER_S": 600,
    "django_belay.engine.waiting.in_place_waits.MARKER_S": 600,
    "django_belay.engine.durable.history.steps.STATUS_GAP_S": 600,
    "django_belay.engine.durable.history.steps.STATUS_MAX_AGE": timedelta(minutes=10),
    "django_belay.db.job_connections.pool.IDLE_S": 600,
    "django_belay.db.job_connections.pool.LIFETIME_S": 600,
}


@job(kind="lockstep.noop", queue="plain")
def noop(tenant: int = 0) -> None:
    pass


@job(kind="lockstep.parent", queue="plain")
def parent(ctx: JobContext) -> None:
    ctx.map_children("parts", noop.using(priority=-1), [{}] * 3)


@step
def double(number: int) -> int:
    return 2 * number


@job(kind="lockstep.steps", queue="serial")
def steps() -> None:
    for number in range(STEPS):
        double(number)


@job(kind="lockstep.paid", queue="serial", budget=Budget(usd=100))
def paid(ctx: JobContext) -> None:
    for number in range(STEPS):
        ctx.step(f"step-{number}", int, cost=Cost(usd="0.01"))


@job(kind="lockstep.echo", queue="serial")
def echo(ctx: JobContext) -> None:
    for _ in range(STEPS):
        message = ctx.receive()
        ctx.reply(message, message.payload)


@job(kind="lockstep.long", queue="plain", wait_in_place=600)
def long(ctx: JobContext, shape: str) -> None:
    for number in range(TURNS):
        if shape == "chat":
            message = ctx.receive()
            ctx.reply(message, double(message.payload))
        elif shape == "calls":
            ctx.call(noop)
        else:
            double(number)
            ctx.sleep("pause", PAUSE)


def _groups() -> Any:
    from django.contrib.auth.models import Group

    return Group.objects


@job(kind="lockstep.orm", queue="serial")
def orm() -> None:
    _groups().get(name="row").save()


@job(kind="lockstep.aorm", queue="serial")
async def aorm() -> None:
    await (await _groups().aget(name="row")).asave()


def add_tenants(queue: str, tenants: list[int]) -> None:
    noop.using(queue=queue).enqueue_many({"tenant": tenant} for tenant in tenants)


def add_workflows() -> None:
    for _ in range(JOBS // 2):
        flow = Workflow()
        flow.add("second", noop, deps=[flow.add("first", noop)])
        flow.enqueue()


def add_conversations() -> None:
    for handle in [echo.enqueue() for _ in range(3)]:
        for number in range(STEPS):
            handle.send(number)


#: Each workload's queue, and a function that enqueues it.
SHAPES: dict[str, tuple[str, Callable[[], object]]] = {
    "plain": ("plain", lambda: noop.enqueue_many([{}] * JOBS)),
    "small-flows": ("plain", add_workflows),
    "children": ("plain", lambda: parent.enqueue_many([{}] * (JOBS // 3))),
    "global": ("global", lambda: add_tenants("global", [0] * JOBS)),
    "rate": ("rate", lambda: add_tenants("rate", [0] * JOBS)),
    "tenants": ("tenants", lambda: add_tenants("tenants", list(range(JOBS)))),
    "noisy": ("tenants", lambda: add_tenants("tenants", [0] * 12 + list(range(1, JOBS - 11)))),
    "steps": ("serial", lambda: steps.enqueue_many([{}] * 5)),
    "paid": ("serial", lambda: paid.enqueue_many([{}] * 5)),
    "messages": ("serial", add_conversations),
    "orm": ("serial", lambda: orm.enqueue_many([{}] * 10)),
    "aorm": ("serial", lambda: aorm.enqueue_many([{}] * 10)),
}


def drain(process: WorkerProcess) -> None:
    """Claim, let all claimed jobs finish and write their acks, until a claim finds nothing and no ack is left."""

    def have_jobs_finished() -> bool:
        process.producer.start_due()
        process.slots.apply_releases()
        return not process.slots.total

    while True:
        claimed, had_acks = process.producer.claimed, process.acks.pending
        process.slots.poke()
        process.producer.run_once()
        eventually(have_jobs_finished)
        process.acks.wake()
        process.acks.run_once()
        if process.producer.claimed == claimed and not had_acks:
            return


def create_process(services: Services, queue: str, **options: Any) -> WorkerProcess:
    services = replace(services, options=replace(services.options, **options).with_queues({queue: None}))
    ours, supervisors = socket.socketpair()
    threading.Thread(target=lambda: [*iter(lambda: supervisors.recv(2**16), b"")], daemon=True).start()
    return WorkerProcess(services, Channel(ours), incarnation=new_incarnation("lockstep"))


def measure(services: Services, distance: Distance, queue: str, enqueue: Callable[[], object]) -> float:
    process = create_process(services, queue)
    for _ in ("open connections and prepare statements", "count"):
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM belay_jobs")
        enqueue()
        before = distance.round_trips
        drain(process)
        round_trips = distance.round_trips - before
        states = [handle.job.state for handle in client.list_jobs(limit=1000)]
        assert set(states) == {"succeeded"}, states
    return round_trips / len(states)


class FreezableClock(SystemClock):
    frozen_at: datetime | None = None

    def now(self) -> datetime:
        return self.frozen_at or super().now()


def measure_turns(services: Services, distance: Distance, shape: str) -> tuple[float, int]:
    """Return a long job's round trips per turn, including the client's, and the records that all its runs read."""
    clock = FreezableClock()
    services = replace(services, clock=clock)
    process = create_process(services, "plain", busy_poll_s=600, idle_poll_s=600)

    def settle() -> int:
        """Wait until every job has finished or waits in place, and return how many wait."""
        eventually(lambda: len(process.executor.active()) == len(process.in_place_waits._entries))
        return len(process.in_place_waits._entries)

    def claim() -> None:
        process.slots.poke()
        process.producer.run_once()
        settle()

    def write_acks() -> None:
        process.acks.wake()
        process.acks.run_once()

    with mock.patch.object(step_records, "History", wraps=step_records.History) as history:
        handle = long.enqueue(shape)
        if shape == "polls":  # In real time, a sleep could be over before the job has started to wait.
            clock.frozen_at = clock.now()
        claim()
        before = distance.round_trips
        for number in range(TURNS):
            [entry] = process.in_place_waits._entries
            if clock.frozen_at:
                clock.frozen_at += PAUSE
            process.in_place_waits.run_once()
            if shape == "chat":
                receipt = handle.send(number)
            elif shape == "calls":
                claim()
                write_acks()
            while not entry.result.done():
                if shape != "polls":
                    process.in_place_waits.poke()
                process.in_place_waits.run_once()
            settle()
            assert shape != "chat" or receipt.reply(timeout=0) == 2 * number
        round_trips = distance.round_trips - before
    drain(process)
    assert handle.refresh().state == "succeeded"
    return round_trips / TURNS, sum(len(call.args[0]) for call in history.call_args_list)


def main() -> None:
    database = json.loads(os.environ["BELAY_TEST_WORKER_DATABASE"])
    address = {"host": database["HOST"], "port": database["PORT"]}
    with Distance(lambda: dial(address), delay_s=0.001) as distance:
        database |= {"HOST": "127.0.0.1", "PORT": distance.port}
        os.environ["BELAY_TEST_WORKER_DATABASE"] = json.dumps(database)
        django.setup()
        prepare_for_jobs(Overrides())
        for name, value in CONSTANTS.items():
            mock.patch(name, value).start()
        services = Services(
            storage=db.storage_for_worker(pool_size=1),
            clock=conf.clock(),
            registry=registry,
            options=conf.worker_options(),
            hooks=worker_hooks(JobConnections(processes=1, logs_budget=False)),
            reuses_status=True,
        )
        _groups().create(name="row")
        counts = {name: measure(services, distance, *shape) for name, shape in SHAPES.items()}
        turns = {shape: measure_turns(services, distance, shape) for shape in ("chat", "calls", "polls")}
        print(f"Turns: {json.dumps(turns)}")
        print(f"Round trips: {json.dumps(counts)}", flush=True)
        os._exit(0)  # The job threads are still waiting for work.
