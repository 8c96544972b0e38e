"""The sweeper: expired leases, clocks that are off, one part failing beside the others."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract import envelope
from django_belay.contract.job import Lease
from django_belay.engine.supervisor import sweeper
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.exceptions import Unavailable
from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.supervised import DEADLINE_S
from tests.behaviour.workbench import Workbench


class SameClock:
    """The real storage, whose own clock is the test's give or take ``skew``."""

    def __init__(self, storage: Storage, clock: SimClock) -> None:
        self.storage = storage
        self.clock = clock
        self.skew = timedelta(0)
        self.broken: set[str] = set()

    def read_clock(self) -> datetime:
        return self.clock.now() + self.skew

    def __getattr__(self, name: str) -> Any:
        if name in self.broken:
            raise RuntimeError(f"{name} is broken")
        return getattr(self.storage, name)


@pytest.fixture
def storage(store: Storage, clock: SimClock) -> Any:
    return SameClock(store, clock)


@pytest.fixture
def bench(storage: Any, clock: SimClock) -> Workbench:
    return Workbench(storage, clock)


def close(supervisor: Supervisor) -> None:
    """What the end of its process does."""
    for opened in (supervisor._selector, supervisor._wake_in, supervisor._wake_out):
        opened.close()


def expire(bench: Workbench, job_id: int) -> None:
    job, _ = bench.claim()
    assert job.id == job_id
    bench.clock.advance(bench.services.options.lease_ttl * 2)


def test_expired_leases_come_back_by_policy_v1(bench: Workbench, clock: SimClock) -> None:
    """Rule 16: reclaim consumes an attempt and never asks the job's own backoff."""
    bench.define(lambda: None, backoff=lambda n: 1 / 0)
    job_id = bench.add()
    expire(bench, job_id)
    assert Sweeper(bench.services).run_once() == 1
    row = bench.storage.get_job(job_id)
    assert (row.state, row.attempt, row.errors[0]["error"]) == ("ready", 1, "lease_expired")
    assert row.ready_at is not None
    assert timedelta(seconds=1) <= row.ready_at - clock.now() <= timedelta(seconds=1.25)


def test_expired_rows_of_other_sdks_come_back_too(bench: Workbench) -> None:
    """Rule 4."""
    ids = [bench.add(kind="Elixir.Mailer"), bench.add(kind="k")]
    for job_id in ids:
        expire(bench, job_id)
    Sweeper(bench.services).run_once()
    assert [bench.storage.get_job(job_id).state for job_id in ids] == ["ready", "ready"]


def test_a_job_whose_last_attempt_died_has_its_follow_up_enqueued_with_its_failure(
    bench: Workbench, storage: Any
) -> None:
    """A sweeper may die right after it."""
    bench.define(lambda: None, on_failure="after")
    bench.define(lambda job_id, error: [job_id, error], kind="after")
    job_id = bench.add(max_attempts=1)
    expire(bench, job_id)
    storage.broken = {"insert_jobs"}
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    sweeper.run_once()
    assert bench.storage.get_job(job_id).state == "failed"
    row = bench.run()
    assert (row.kind, envelope.decode(row.result)) == ("after", [job_id, "lease_expired"])


@pytest.mark.parametrize(
    ("reclaimer", "hours", "count"),
    [("current", 0, 1), ("lacks kind", 48, 1), ("lacks option", 0.5, 1), ("lacks option", 2, 0)],
)
def test_on_failure_is_enqueued_once_with_meta_whichever_code_reclaims(
    bench: Workbench, reclaimer: str, hours: float, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    bench.define(lambda: None, on_failure="after")
    bench.define(lambda job_id: None, kind="after")
    other = bench if reclaimer == "current" else Workbench(bench.storage, bench.clock)
    if reclaimer == "lacks option":
        other.define(lambda: None)
    expire(bench, job_id := bench.add(max_attempts=1, meta={"tenant": "a"}))
    Sweeper(other.services).run_once()
    assert bench.storage.get_job(job_id).state == "failed"
    assert [record.belay_queue for record in caplog.records if record.levelname == "ERROR"] == ["default"]
    bench.clock.advance(timedelta(hours=hours))
    Sweeper(bench.services).run_once()
    for _ in range(count):
        bench.run()
    Sweeper(bench.services).run_once()
    rows = bench.storage.list_jobs(JobFilter(kind="after"), limit=9)
    assert [(row.input, row.meta) for row in rows] == [({"job_id": job_id}, {"tenant": "a"})] * count


def test_deferred_on_failure_is_dropped_if_the_job_was_retried(bench: Workbench) -> None:
    expire(bench, job_id := bench.add(max_attempts=1))
    Sweeper(bench.services).run_once()
    bench.define(lambda: 1 / 0, on_failure="after")
    bench.define(lambda error: None, kind="after")
    bench.storage.retry(job_id, now=bench.clock.now())
    bench.run()
    Sweeper(bench.services).run_once()
    [row] = bench.storage.list_jobs(JobFilter(kind="after"), limit=9)
    assert row.input == {"error": "division by zero"}


def test_a_node_whose_clock_is_off_says_so_and_does_not_sweep(
    bench: Workbench, storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Rule 18: by more than a third of the lease."""
    job_id = bench.add()
    expire(bench, job_id)
    storage.skew = bench.services.options.lease_ttl / 2
    assert Sweeper(bench.services).run_once() == 0
    assert "does not sweep" in caplog.text
    storage.skew = -bench.services.options.lease_ttl / 4
    assert Sweeper(bench.services).run_once() == 1


def test_a_part_that_fails_stops_no_other(
    bench: Workbench, storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    storage.broken = {"reclaim_expired", "resettle_signals", "prune_signals"}
    bench.define(lambda: None)
    bench.add()
    assert bench.run().state == "succeeded"
    bench.clock.advance(timedelta(days=2))
    assert Sweeper(bench.services).run_once() == 1  # the pruned job
    assert caplog.text.count("the other parts go on") == 3


def test_pruning_keeps_up_with_what_ends(bench: Workbench, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node deleted 10,000 jobs and 500 signals a minute: where more came, the tables grew for ever."""
    monkeypatch.setattr(sweeper, "PRUNE_BATCH", 2)
    monkeypatch.setattr(sweeper, "MAX_BATCHES", 2)
    bench.define(lambda: None)
    for number in range(7):
        bench.add()
        bench.run()
        bench.storage.put_signal("shop", f"s{number}", 1, now=bench.clock.now())
    bench.clock.advance(timedelta(days=30))
    one = Sweeper(bench.services)
    assert [one.run_once() for _ in range(3)] == [8, 6, 0]


# -- after an outage --------------------------------------------------------------------


class Monotonic:
    """The monotonic clock of the sweeper, which a call to the storage may move."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    def monotonic(self) -> float:
        return self.seconds


@pytest.fixture
def time_of_sweeper(monkeypatch: pytest.MonkeyPatch) -> Monotonic:
    found = Monotonic()
    monkeypatch.setattr("django_belay.engine.supervisor.sweeper.time", found)
    return found


@pytest.mark.parametrize("how", ["an error", "silence"])
def test_leases_that_ran_out_while_the_storage_was_away_may_be_renewed_first(
    bench: Workbench, storage: Any, time_of_sweeper: Monotonic, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    ttl = bench.services.options.lease_ttl
    sweeper = Sweeper(bench.services)

    def outage(**_: Any) -> list[Any]:
        time_of_sweeper.seconds += ttl.total_seconds()
        if how == "an error":
            raise Unavailable("the network is gone")
        return []

    with monkeypatch.context() as patch:
        patch.setattr(storage, "reclaim_expired", outage, raising=False)
        with contextlib.suppress(Unavailable):
            sweeper.run_once()
    alive, dead = bench.add(), bench.add()
    job, _ = bench.claim()
    expire(bench, dead)  # both ran out: nobody could renew
    assert sweeper.run_once() == 0
    storage.renew_leases([Lease.from_job(job)], until=bench.clock.now() + ttl)
    time_of_sweeper.seconds += ttl.total_seconds() / 2
    assert sweeper.run_once() == 1
    assert [storage.get_job(one).state for one in (alive, dead)] == ["running", "ready"]


@pytest.mark.postgres
def test_a_worker_that_begins_in_an_outage_takes_back_nothing_that_may_be_renewed(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker that was restarted meanwhile asks sooner than the others renew."""
    storage: Any = SameClock(make_postgres_store(), clock)
    bench = Workbench(storage, clock, sweep_interval_s=0.01)
    expire(bench, alive := bench.add())
    tries: list[str] = []
    passed = threading.Event()

    def answer_again() -> None:
        tries.append("schema")
        if len(tries) == 1:
            raise Unavailable("it is away")

    def see_the_pass(**_: Any) -> int:
        passed.set()
        return 0

    def spawn() -> Any:
        raise OSError("no process is needed")

    monkeypatch.setattr(storage, "check_schema", answer_again, raising=False)
    monkeypatch.setattr(storage, "listener", lambda: None, raising=False)
    monkeypatch.setattr(storage, "resettle_workflows", see_the_pass, raising=False)
    supervisor = Supervisor(bench.services, spawn, SupervisorOptions())
    worker = threading.Thread(target=supervisor.run, daemon=True)
    worker.start()
    assert passed.wait(DEADLINE_S)
    supervisor._on_signal(15, None)
    worker.join(DEADLINE_S)
    close(supervisor)
    assert storage.get_job(alive).state == "running"


def test_a_machine_that_was_suspended_takes_back_none_of_its_own_jobs(
    bench: Workbench, clock: SimClock
) -> None:
    """A laptop that was closed, a server while its snapshot was made: nobody renewed meanwhile."""
    bench.add()
    job, _ = bench.claim()
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    supervisor._held.add(1, job.leased_by or "", [(job.id, job.attempt, None)])
    clock.advance(bench.services.options.lease_ttl * 2)
    [sweep] = [loop for loop in supervisor._loops if loop.name == "sweep"]
    sweep._turn()
    close(supervisor)
    assert bench.storage.get_job(job.id).state == "running"


def test_a_sweeper_that_stood_still_lets_other_workers_renew_first(
    bench: Workbench, time_of_sweeper: Monotonic
) -> None:
    """Its process may own the journal: nobody could renew while it was stopped."""
    ttl = bench.services.options.lease_ttl
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    alive, dead = bench.add(), bench.add()
    job, _ = bench.claim()
    expire(bench, dead)
    assert sweeper.run_once() == 0
    bench.storage.renew_leases([Lease.from_job(job)], until=bench.clock.now() + ttl)
    time_of_sweeper.seconds += ttl.total_seconds() / 2
    assert sweeper.run_once() == 1
    assert [bench.storage.get_job(one).state for one in (alive, dead)] == ["running", "ready"]


def test_a_sweeper_that_is_always_late_takes_back_all_the_same(
    bench: Workbench, time_of_sweeper: Monotonic
) -> None:
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    expire(bench, bench.add())
    assert sweeper.run_once() == 0
    expire(bench, bench.add())
    time_of_sweeper.seconds += bench.services.options.lease_ttl.total_seconds()
    assert sweeper.run_once() == 2


def test_a_sweeper_that_seldom_passes_has_not_stood_still(storage: Any, clock: SimClock) -> None:
    bench = Workbench(storage, clock, sweep_interval_s=600.0)
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    bench.add()
    bench.claim()
    clock.advance(600)
    assert sweeper.run_once() == 1


@pytest.mark.parametrize("share", [0, 1])
def test_a_clock_that_is_asked_through_a_stall_is_not_wrong_and_leases_may_be_renewed_first(
    bench: Workbench, storage: Any, clock: SimClock, time_of_sweeper: Monotonic, share: int
) -> None:
    """Whichever way the answer was held up, there or back: sweeps would end for a minute."""
    job_id, ttl = bench.add(), bench.services.options.lease_ttl
    bench.claim()

    def answer_late() -> datetime:
        there = clock.now() + share * 2 * ttl
        clock.advance(2 * ttl)
        return there

    storage.read_clock = answer_late
    sweeper = Sweeper(bench.services)
    assert sweeper.run_once() == 0
    time_of_sweeper.seconds += ttl.total_seconds() / 2
    assert sweeper.run_once() == 1
    assert storage.get_job(job_id).state == "ready"


@pytest.mark.postgres
def test_lesson_44_a_transaction_that_stays_open_is_said_once(
    make_postgres_store: Callable[..., PostgresStore],
    connection: psycopg.Connection[Any],
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Dead rows pile up behind it."""
    monkeypatch.setattr(sweeper, "OLD_TRANSACTION_S", 0.0)
    monkeypatch.setattr(sweeper, "PRUNE_INTERVAL_S", 0.0)
    services = Workbench(SameClock(make_postgres_store(), clock), clock).services
    sweeping = Sweeper(services)
    with connection.transaction():
        connection.execute("SELECT 1")
        sweeping.run_once()
        sweeping.run_once()
        [said] = [record.getMessage() for record in caplog.records]
        assert f"(process {connection.info.backend_pid} of the server) has been open" in said
    sweeping.run_once()
    assert len(caplog.records) == 1
