"""A worker recovers from lost connections without running any job twice."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import NewJob
from django_belay.engine.supervisor.renewal import HeldLeases, Renewer
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.exceptions import Unavailable
from django_belay.storage.base import CronRow, NodeRow, Storage
from django_belay.storage.postgres import pool
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add_running
from tests.behaviour.supervised import DEADLINE_S, MakeChild, eventually
from tests.behaviour.workbench import Workbench

Kill = Callable[[], None]


@pytest.fixture
def kill_connections(connection: psycopg.Connection[Any]) -> Kill:
    """A function that terminates the worker's connections, as a failover would."""

    def kill() -> None:
        connection.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = 'belay'"
        )

    return kill


@pytest.fixture
def skip_socket_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate connections that are lost just after the pool has checked them."""
    monkeypatch.setattr(pool, "_check_socket", lambda connection: None)


@pytest.fixture
def client(make_postgres_store: Callable[..., PostgresStore]) -> PostgresStore:
    """A store that ``kill_connections`` does not affect."""
    return make_postgres_store(application_name="a client")


@pytest.mark.release
def test_worker_survives_long_outage(make_child: MakeChild, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.engine.worker.producer.ExponentialBackoff.next_s", lambda _: 0.0005)
    worker = make_child(lambda: 1)
    job_id = worker.add()
    calls, claim = 0, worker.bench.storage.ack_and_claim

    def failing_claim(*args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls <= 1000:
            raise Unavailable("Simulated outage.")
        return claim(*args, **kwargs)

    monkeypatch.setattr(worker.bench.storage, "ack_and_claim", failing_claim)
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert calls > 1000


def test_lost_claim_response_does_not_consume_attempt(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the leases would expire, and jobs with one attempt would fail without ever running."""
    worker = make_child(lambda: 1)
    lost = [worker.add(max_attempts=1) for _ in range(3)]
    claim, calls = worker.bench.storage.ack_and_claim, 0

    def lose_first_response(*args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        result = claim(*args, **kwargs)
        calls += 1
        if calls == 1:
            raise Unavailable("The connection was lost after the commit.")
        return result

    monkeypatch.setattr(worker.bench.storage, "ack_and_claim", lose_first_response)
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in lost))
    rows = [worker.bench.storage.get_job(job_id) for job_id in lost]
    assert [(row.attempt, row.errors) for row in rows] == [(1, [])] * 3


def test_idle_worker_reconnects(make_child: MakeChild, client: PostgresStore, kill_connections: Kill) -> None:
    worker = make_child(lambda: 1)
    worker.start()
    for _ in range(3):
        eventually(lambda: worker.process.producer.is_idle)
        kill_connections()
        [inserted] = client.insert_jobs([NewJob(kind="k")], now=worker.bench.clock.now())
        eventually(lambda job_id=inserted.job_id: client.get_job(job_id).state == "succeeded")


def test_ack_is_written_after_connection_loss(
    make_child: MakeChild, client: PostgresStore, kill_connections: Kill
) -> None:
    started, may_finish = threading.Event(), threading.Event()

    def job() -> int:
        started.set()
        assert may_finish.wait(DEADLINE_S)
        return 1

    worker = make_child(job, busy_poll_s=600.0, idle_poll_s=600.0)  # Only the ack uses a connection.
    [inserted] = client.insert_jobs([NewJob(kind="k")], now=worker.bench.clock.now())
    worker.start()
    assert started.wait(DEADLINE_S)
    kill_connections()
    may_finish.set()
    eventually(lambda: client.get_job(inserted.job_id).state == "succeeded")
    row = client.get_job(inserted.job_id)
    assert (row.attempt, row.errors) == (1, [])


Iteration = Callable[[], object]


def _make_renewer(store: Storage, clock: SimClock) -> Iteration:
    held = HeldLeases()
    [job] = add_running(store, clock)
    held.add(1, job.leased_by or "", [(job.id, job.attempt, None)])
    return Renewer(store, clock, held, ttl=timedelta(0), on_lost=lambda *_: None).run_once


def _make_sweeper(store: Storage, clock: SimClock) -> Iteration:
    return Sweeper(Workbench(store, clock).services).reconcile


def _make_scheduler(store: Storage, clock: SimClock) -> Iteration:
    schedule = CronRow(name="each", expression="* * * * *", kind="k", input={}, opts={})
    scheduler = Scheduler(
        storage=store, clock=clock, build=lambda row, _: NewJob(kind=row.kind), settings={"each": schedule}
    )
    return scheduler.tick


def _make_heartbeat(store: Storage, clock: SimClock) -> Iteration:
    now = clock.now()
    row = NodeRow(incarnation="n:1", node="n", started_at=now, beat_at=now, claimed_at=now, facts={})
    return lambda: store.heartbeat(row)


@pytest.mark.first_case
@pytest.mark.usefixtures("skip_socket_check")
@pytest.mark.parametrize("loop", [_make_renewer, _make_sweeper, _make_scheduler, _make_heartbeat])
def test_supervisor_loops_raise_unavailable_and_reconnect(
    store: Storage,
    clock: SimClock,
    kill_connections: Kill,
    loop: Callable[[Storage, SimClock], Iteration],
) -> None:
    """A loop treats ``Unavailable`` as an outage and any other exception as a bug."""
    run_once = loop(store, clock)
    run_once()
    for _ in range(3):
        kill_connections()
        with pytest.raises(Unavailable):
            run_once()
        run_once()


@pytest.mark.usefixtures("skip_socket_check")
def test_slot_missed_during_outage_fires_afterward(
    store: Storage, clock: SimClock, kill_connections: Kill
) -> None:
    tick = _make_scheduler(store, clock)
    tick()
    kill_connections()
    clock.advance(60)
    with pytest.raises(Unavailable):
        tick()
    tick()
    assert list(store.last_cron_slots(["each"])) == ["each"]


@pytest.fixture
def idle_in_transaction(connection: psycopg.Connection[Any]) -> Callable[[], list[Any]]:
    """A function that lists open, idle transactions by process ID and start time."""
    query = (
        "SELECT pid, xact_start FROM pg_stat_activity WHERE datname = current_database()"
        " AND state LIKE 'idle in transaction%'"
    )
    return lambda: connection.execute(query).fetchall()


def test_no_transaction_stays_open_while_job_runs(
    make_child: MakeChild, behaviour_params: dict[str, str], idle_in_transaction: Callable[[], list[Any]]
) -> None:
    """Servers may terminate idle transactions, and such transactions hold back vacuum."""
    with psycopg.connect(**behaviour_params) as idle:
        idle.execute("SELECT 1")
        eventually(idle_in_transaction)  # Check that the query detects an unfinished transaction.

    def wait_for_transactions_to_end() -> None:
        eventually(lambda: not idle_in_transaction())

    def job(ctx: Any) -> None:
        ctx.step("first", wait_for_transactions_to_end)
        wait_for_transactions_to_end()

    worker = make_child(job)
    job_id = worker.add(max_attempts=1)
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
