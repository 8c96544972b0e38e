"""Connections that are lost beneath a worker: it goes on by itself, and no job is run twice for it."""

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
from tests.behaviour.operations import running
from tests.behaviour.supervised import DEADLINE_S, MakeChild, eventually
from tests.behaviour.workbench import Workbench

Kill = Callable[[], None]


@pytest.fixture
def kill_connections(connection: psycopg.Connection[Any]) -> Kill:
    """Ends the connections of workers, as an administrator or a failover does."""

    def kill() -> None:
        connection.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = 'belay'"
        )

    return kill


@pytest.fixture
def unheard(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections end in the very moment in which they are taken: nobody could have known."""
    monkeypatch.setattr(pool, "_check_socket", lambda connection: None)


@pytest.fixture
def client(make_postgres_store: Callable[..., PostgresStore]) -> PostgresStore:
    """Somebody whose connections live on."""
    return make_postgres_store(application_name="a client")


def test_an_outage_of_any_length_ends_no_worker(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_belay.engine.worker.producer.ExponentialBackoff.next_s", lambda _: 0.0005)
    child = make_child(lambda: 1)
    job_id = child.add()
    asked, claim = 0, child.bench.storage.claim

    def away(*args: Any, **kwargs: Any) -> Any:
        nonlocal asked
        asked += 1
        if asked <= 1000:
            raise Unavailable("nobody answers")
        return claim(*args, **kwargs)

    monkeypatch.setattr(child.bench.storage, "claim", away)
    child.start()
    eventually(lambda: child.state(job_id) == "succeeded")
    assert asked > 1000


def test_a_claim_whose_answer_was_lost_costs_its_jobs_nothing(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would run under leases that nobody knows, and fail with them where they have one attempt."""
    child = make_child(lambda: 1)
    lost = [child.add(max_attempts=1) for _ in range(3)]
    claim, answers = child.bench.storage.claim, 0

    def cut_once(*args: Any, **kwargs: Any) -> Any:
        nonlocal answers
        answer = claim(*args, **kwargs)
        answers += 1
        if answers == 1:
            raise Unavailable("the connection ended after the commit")
        return answer

    monkeypatch.setattr(child.bench.storage, "claim", cut_once)
    child.start()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in lost))
    rows = [child.bench.storage.get_job(job_id) for job_id in lost]
    assert [(row.attempt, row.errors) for row in rows] == [(1, [])] * 3


def test_connections_that_end_while_a_worker_sleeps_keep_no_job_waiting(
    make_child: MakeChild, client: PostgresStore, kill_connections: Kill
) -> None:
    child = make_child(lambda: 1)
    child.start()
    for _ in range(3):
        eventually(lambda: child.child.producer.is_idle)
        kill_connections()
        [inserted] = client.insert_jobs([NewJob(kind="k")], now=child.bench.clock.now())
        eventually(lambda job_id=inserted.job_id: client.get_job(job_id).state == "succeeded")


def test_an_end_that_meets_a_dead_connection_is_written_by_the_next(
    make_child: MakeChild, client: PostgresStore, kill_connections: Kill
) -> None:
    begun, may_end = threading.Event(), threading.Event()

    def job() -> int:
        begun.set()
        assert may_end.wait(DEADLINE_S)
        return 1

    child = make_child(job, busy_poll_s=600.0, idle_poll_s=600.0)  # only the end asks the storage
    [inserted] = client.insert_jobs([NewJob(kind="k")], now=child.bench.clock.now())
    child.start()
    assert begun.wait(DEADLINE_S)
    kill_connections()
    may_end.set()
    eventually(lambda: client.get_job(inserted.job_id).state == "succeeded")
    row = client.get_job(inserted.job_id)
    assert (row.attempt, row.errors) == (1, [])


Turn = Callable[[], object]


def _renews(store: Storage, clock: SimClock) -> Turn:
    held = HeldLeases()
    [job] = running(store, clock)
    held.add(1, job.leased_by or "", [(job.id, job.attempt, None)])
    return Renewer(store, clock, held, ttl=timedelta(0), on_lost=lambda *_: None).run_once


def _sweeps(store: Storage, clock: SimClock) -> Turn:
    return Sweeper(Workbench(store, clock).services).reconcile


def _fires_schedules(store: Storage, clock: SimClock) -> Turn:
    entry = CronRow(name="each", expression="* * * * *", kind="k", input={}, opts={})
    scheduler = Scheduler(
        storage=store, clock=clock, build=lambda row, _: NewJob(kind=row.kind), settings={"each": entry}
    )
    return scheduler.tick


def _beats(store: Storage, clock: SimClock) -> Turn:
    now = clock.now()
    row = NodeRow(incarnation="n:1", node="n", started_at=now, beat_at=now, claimed_at=now, facts={})
    return lambda: store.heartbeat(row)


@pytest.mark.usefixtures("unheard")
@pytest.mark.parametrize("loop", [_renews, _sweeps, _fires_schedules, _beats])
def test_every_loop_of_a_worker_takes_a_lost_connection_for_an_outage_and_connects_again(
    store: Storage,
    clock: SimClock,
    kill_connections: Kill,
    loop: Callable[[Storage, SimClock], Turn],
) -> None:
    """A loop waits ``Unavailable`` out; whatever else came would be said to be a fault of ours."""
    turn = loop(store, clock)
    turn()
    for _ in range(3):
        kill_connections()
        with pytest.raises(Unavailable):
            turn()
        turn()


@pytest.mark.usefixtures("unheard")
def test_a_slot_that_falls_into_an_outage_is_fired_after_it(
    store: Storage, clock: SimClock, kill_connections: Kill
) -> None:
    tick = _fires_schedules(store, clock)
    tick()
    kill_connections()
    clock.advance(60)
    with pytest.raises(Unavailable):
        tick()
    tick()
    assert list(store.last_cron_slots()) == ["each"]


@pytest.fixture
def idle_in_transaction(connection: psycopg.Connection[Any]) -> Callable[[], list[Any]]:
    """The connections that hold a transaction open and do nothing in it."""
    query = (
        "SELECT application_name, query FROM pg_stat_activity WHERE datname = current_database()"
        " AND state LIKE 'idle in transaction%' AND now() - state_change > '100 ms'"
    )
    return lambda: connection.execute(query).fetchall()


def test_no_connection_idles_in_a_transaction_while_jobs_run(
    make_child: MakeChild, behaviour_params: dict[str, str], idle_in_transaction: Callable[[], list[Any]]
) -> None:
    """Servers end such connections, and vacuum waits for them."""
    with psycopg.connect(**behaviour_params) as idle:
        idle.execute("SELECT 1")
        eventually(idle_in_transaction)  # it would be seen
    seen: list[Any] = []

    def job(ctx: Any) -> None:
        ctx.step("first", lambda: threading.Event().wait(0.3))  # as long as the server must see it idle
        seen.append(idle_in_transaction())

    child = make_child(job)
    job_id = child.add()
    child.start()
    eventually(lambda: child.state(job_id) == "succeeded")
    assert seen == [[]]
