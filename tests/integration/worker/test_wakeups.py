"""No wake-up is lost when signals race with jobs that are parking (§7, §8.1, §11).

Each sender has its own Django connection. Some use REPEATABLE READ, so their snapshots can predate a park.
No sweeper runs, so a job that misses its wake-up stays parked.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from django.db import connection, transaction

from django_belay import client
from django_belay.contract.job import NewJob
from django_belay.db import storage_for_worker
from django_belay.engine.clock import SystemClock
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.execution.runner import Runner
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import Contended
from django_belay.inputs import InputCodec
from django_belay.models import Job
from django_belay.registry import JobDefinition, Registry
from django_belay.storage.base import Ack, AckGroupError, ClaimRound, Demand, Storage
from tests.behaviour.operations import claim_unlimited
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]

JOBS = 90
WAITS = 4  # per job
WORKERS = 4
CALLERS = ("autocommit", "read committed", "repeatable read", "repeatable read")
TIMEOUT_S = 120.0


def gathers(ctx: JobContext, scope: str | None) -> list[Any]:
    """Wait for each signal in turn. A signal may arrive before, while or after the job parks."""
    return [ctx.wait_signal(f"go{number}", scope=scope) for number in range(WAITS)]


class Workers:
    """Minimal claim loops that ack in groups and do not sweep."""

    def __init__(self, storage: Storage) -> None:
        codec = InputCodec.for_function(gathers)
        registry = Registry()
        registry.register(JobDefinition(kind="gathers", function=gathers, codec=codec))
        self.services = Services(storage=storage, clock=SystemClock(), registry=registry)
        self.stop = threading.Event()
        self._rounds = itertools.count(1)

    def work(self, seed: int) -> None:
        rng = random.Random(seed)
        runner = Runner(self.services)
        storage, clock = self.services.storage, self.services.clock
        while not self.stop.is_set():
            now = clock.now()
            round_ = ClaimRound(
                leased_by=f"w{seed}:1:{next(self._rounds)}", lease_until=now + self.services.options.lease_ttl
            )
            demand = Demand(queue="default", take=rng.randint(1, 12))
            claimed = claim_unlimited(storage, round_, demands=[demand], now=now).jobs
            prepared = [runner.prepare(job, claimed_at=now) for job in claimed]
            acks = [runner.execute(item) if isinstance(item, Run) else item for item in prepared]
            self._send([ack for ack in acks if ack is not None])

    def _send(self, acks: list[Ack]) -> None:
        """Send acks, retrying those whose rows are locked, as a worker does."""
        while acks:
            try:
                self.services.storage.ack_group(acks, now=self.services.clock.now())
                return
            except AckGroupError as error:
                others = [
                    failure for failure in error.failures.values() if not isinstance(failure, Contended)
                ]
                if others:
                    raise others[0] from error
                acks = [acks[index] for index in error.failures]


class ThreadGroup:
    """Starts threads and collects their exceptions."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []
        self.threads: list[threading.Thread] = []

    def start(self, work: Callable[..., None], *arguments: Any) -> threading.Thread:
        def run() -> None:
            try:
                work(*arguments)
            except BaseException as error:
                self.errors.append(error)
            finally:
                connection.close()

        thread = threading.Thread(target=run)
        self.threads.append(thread)
        thread.start()
        return thread


@pytest.fixture
def workers() -> Iterator[Workers]:
    storage = storage_for_worker(pool_size=WORKERS + 1)
    yield Workers(storage)
    storage.close()


def add_jobs(storage: Storage, scope_type: str) -> list[tuple[int, str]]:
    """Insert the jobs, and return each job's ID and signal scope."""
    workflow = scope_type == "workflow"
    new = [
        NewJob(
            kind="gathers",
            input={"scope": f"orders:{number}" if scope_type == "custom" else None},
            workflow_id=f"w{number}" if workflow else None,
            wf_name="only" if workflow else None,
        )
        for number in range(JOBS)
    ]
    ids = [inserted.job_id for inserted in storage.insert_jobs(new, now=SystemClock().now())]
    scopes = {"job": "job:{id}", "workflow": "wf:w{number}", "custom": "orders:{number}"}
    return [
        (job_id, scopes[scope_type].format(id=job_id, number=number)) for number, job_id in enumerate(ids)
    ]


def send(plan: list[tuple[str, str]], caller: str) -> None:
    for scope, name in plan:
        if caller == "autocommit":
            client.signal(scope, name, name)
            continue
        with transaction.atomic():
            if caller == "repeatable read":
                with connection.cursor() as cursor:
                    cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            Job.objects.exists()  # Take the snapshot, which will not include later parks.
            client.signal(scope, name, name)


@pytest.mark.parametrize(
    "scope_type", ["job", *(pytest.param(one, marks=pytest.mark.release) for one in ("workflow", "custom"))]
)
def test_concurrent_signals_wake_every_job(workers: Workers, scope_type: str) -> None:
    seed = 20_260 + len(scope_type)
    print(f"seed {seed}")
    rng = random.Random(seed)
    jobs = add_jobs(workers.services.storage, scope_type)
    plan = [(scope, f"go{number}") for number in range(WAITS) for _, scope in jobs]
    # Send in roughly the order of the waits, so that signals race with parks.
    plan.sort(key=lambda item: int(item[1][2:]) * JOBS + rng.randint(-2 * JOBS, 2 * JOBS))

    group = ThreadGroup()
    for number in range(WORKERS):
        group.start(workers.work, number)
    senders = [
        group.start(send, plan[number :: len(CALLERS)], caller) for number, caller in enumerate(CALLERS)
    ]
    for sender in senders:
        sender.join(TIMEOUT_S)
    wait_until_idle(group)
    workers.stop.set()
    for thread in group.threads:
        thread.join(30)

    assert group.errors == []
    stuck = Job.objects.exclude(state="succeeded").values_list("id", "state", "await_name", "errors")
    assert list(stuck) == []
    assert Job.objects.filter(attempt=1).count() == JOBS


def wait_until_idle(group: ThreadGroup) -> None:
    """Wait until no job is ready or running, or a thread has failed."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline and not group.errors:
        if not Job.objects.filter(state__in=("ready", "running")).exists():
            return
        time.sleep(0.05)


def test_lost_wakeup_leaves_the_job_parked(workers: Workers) -> None:
    """Nothing in this setup repairs a lost wake-up, so the test above would detect one."""
    [(_, scope)] = add_jobs(workers.services.storage, "job")[:1]
    group = ThreadGroup()
    group.start(workers.work, 1)
    with psycopg.connect(**connection.get_connection_params()) as other:
        eventually(lambda: not Job.objects.exclude(state="awaiting").exists())
        # Store a signal without waking its job.
        other.execute(
            "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES (%s, 'go0', '1', now())",
            [scope],
        )
    wait_until_idle(group)
    workers.stop.set()
    group.threads[0].join(30)
    assert group.errors == []
    assert Job.objects.filter(state="awaiting").count() == JOBS
