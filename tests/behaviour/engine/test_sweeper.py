"""The sweeper: reclaiming expired leases, pruning, and handling clock skew and outages."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Retry
from django_belay.contract.job import Lease
from django_belay.engine.supervisor import pruner, reclaimer, sweeper
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.exceptions import Contended, StatementTimeout, Unavailable
from django_belay.storage.base import ClaimRound, Demand, JobFilter, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.engine.sweeper_helpers import StorageProxy, close
from tests.behaviour.supervised import DEADLINE_S, eventually
from tests.behaviour.workbench import Workbench


@pytest.fixture
def storage(store: Storage, clock: SimClock) -> Any:
    return StorageProxy(store, clock)


@pytest.fixture
def bench(storage: Any, clock: SimClock) -> Workbench:
    return Workbench(storage, clock)


def expire(bench: Workbench, job_id: int) -> None:
    job, _ = bench.claim()
    assert job.id == job_id
    bench.clock.advance(bench.services.options.lease_ttl * 2)


def test_expired_lease_is_reclaimed_with_fixed_retry_policy(bench: Workbench, clock: SimClock) -> None:
    """Reclaiming consumes an attempt and never calls the job's own backoff function."""
    bench.define(lambda: None, backoff=lambda n: 1 / 0)
    job_id = bench.add()
    expire(bench, job_id)
    assert Sweeper(bench.services).run_once() == 1
    row = bench.storage.get_job(job_id)
    assert (row.state, row.attempt, row.errors[0]["error"]) == ("ready", 1, "lease_expired")
    assert row.ready_at is not None
    assert timedelta(seconds=1) <= row.ready_at - clock.now() <= timedelta(seconds=1.25)


def test_jobs_of_unknown_kinds_are_reclaimed(bench: Workbench) -> None:
    ids = [bench.add(kind="Elixir.Mailer"), bench.add(kind="k")]
    for job_id in ids:
        expire(bench, job_id)
    Sweeper(bench.services).run_once()
    assert [bench.storage.get_job(job_id).state for job_id in ids] == ["ready", "ready"]


def test_reclaiming_last_attempt_enqueues_on_failure_atomically(bench: Workbench, storage: Any) -> None:
    """A separate insert would be lost if the sweeper crashed right after the reclaim."""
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
    bench.storage.control(Retry(), [job_id], now=bench.clock.now())
    bench.run()
    Sweeper(bench.services).run_once()
    [row] = bench.storage.list_jobs(JobFilter(kind="after"), limit=9)
    assert row.input == {"error": "division by zero"}


def test_clock_skew_is_logged_and_pauses_sweeping(
    bench: Workbench, storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The threshold is a third of the lease duration."""
    job_id = bench.add()
    expire(bench, job_id)
    storage.skew = bench.services.options.lease_ttl / 2
    assert Sweeper(bench.services).run_once() == 0
    assert "Sweeping is paused on this node" in caplog.text
    storage.skew = -bench.services.options.lease_ttl / 4
    assert Sweeper(bench.services).run_once() == 1


@pytest.mark.parametrize(
    ("lease_s", "skew_s", "reported"),
    [(30, 300, 300), (30, -11, -11), (30, 9, None), (3600, 300, 300), (3600, 59, None)],
)
def test_heartbeat_reports_clock_skew_while_it_lasts(bench, storage, lease_s, skew_s, reported):
    services = replace(bench.services, options=replace(bench.services.options, lease_ttl_s=lease_s))
    supervisor = Supervisor(services, lambda: 1 / 0, SupervisorOptions())
    close(supervisor)
    member = SimpleNamespace(
        process=SimpleNamespace(pid=1),
        status={},
        **dict.fromkeys(["state", "kinds", "incarnation", "ready_at", "claimed_at"]),
    )
    for storage.skew, expected in ((timedelta(seconds=-skew_s), reported), (timedelta(0), None)):
        supervisor._sweeper.reclaimer.run_once()
        assert supervisor._heartbeats.build_row(member).facts.get("clock_skew_s") == expected


@pytest.mark.parametrize("when", ["between sweeps", "during the check", "after the check"])
def test_clock_that_jumps_ahead_reclaims_and_prunes_nothing(
    bench: Workbench,
    storage: Any,
    clock: SimClock,
    sweeper_time: FakeTime,
    monkeypatch: pytest.MonkeyPatch,
    when: str,
) -> None:
    monkeypatch.setattr(sweeper, "PRUNE_INTERVAL_S", 0.0)
    bench.define(lambda: None)
    finished, running = bench.add(), bench.add()
    bench.run()
    bench.claim()
    storage.put_signal("shop", "paid", 1, now=clock.now())
    true_time = clock.now()
    storage.read_clock = lambda: true_time
    instance = Sweeper(bench.services)
    instance.run_once()

    def jump(result: Any = None) -> Any:
        if clock.now() == true_time:
            clock.advance(timedelta(days=30))
        return result

    def reclaim_and_jump(**options: Any) -> Any:
        if clock.now() > true_time:  # One repetition after the jump is enough.
            monkeypatch.setattr(reclaimer, "BATCH", 200)
        return jump(storage.storage.reclaim_expired(**{**options, "limit": 200}))

    if when == "between sweeps":
        jump()
    elif when == "during the check":
        storage.read_clock = lambda: jump(true_time)
    else:
        monkeypatch.setattr(reclaimer, "BATCH", 0)  # Even an empty batch is then repeated.
        storage.reclaim_expired = reclaim_and_jump
    for _ in range(2):
        assert instance.run_once() == 0
        sweeper_time.seconds += bench.services.options.lease_ttl.total_seconds() / 2
    assert clock.now() > true_time
    assert [storage.get_job(job_id).state for job_id in (finished, running)] == ["succeeded", "running"]


def test_sweeping_resumes_as_soon_as_the_clock_is_corrected(
    bench: Workbench, storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    expire(bench, bench.add())
    instance = Sweeper(bench.services)
    storage.skew = timedelta(hours=1)
    assert [instance.run_once(), instance.run_once()] == [0, 0]
    storage.skew = timedelta(0)
    assert instance.run_once() == 1
    assert [caplog.text.count(text) for text in ("Sweeping is paused", "resumed sweeping")] == [1, 1]


@pytest.mark.parametrize("when", ["during a sweep", "after a late sweep"])
def test_leases_can_be_renewed_after_every_clock_jumps(
    bench: Workbench, storage: Any, clock: SimClock, sweeper_time: FakeTime, when: str
) -> None:
    """A journal shares its host's clock, so the jump does not appear as skew."""
    ttl = bench.services.options.lease_ttl
    instance = Sweeper(bench.services)
    instance.run_once()
    if when == "after a late sweep":
        clock.advance(ttl)
        sweeper_time.seconds += ttl.total_seconds()
        instance.run_once()
        sweeper_time.seconds += ttl.total_seconds() / 2
    alive, dead = bench.add(), bench.add()
    job, _ = bench.claim()
    bench.claim()
    if when == "during a sweep":
        storage.resettle_workflows = lambda **_: clock.advance(2 * ttl) and 0
        instance.run_once()
        del storage.resettle_workflows
    else:
        clock.advance(2 * ttl)
    assert instance.run_once() == 0
    storage.renew_leases([Lease.from_job(job)], until=clock.now() + ttl)
    sweeper_time.seconds += ttl.total_seconds() / 2
    assert instance.run_once() == 1
    assert [storage.get_job(job_id).state for job_id in (alive, dead)] == ["running", "ready"]


def test_failing_task_does_not_stop_other_tasks(
    bench: Workbench, storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    storage.broken = {"reclaim_expired", "resettle_signals", "prune_signals"}
    bench.define(lambda: None)
    bench.add()
    assert bench.run().state == "succeeded"
    bench.clock.advance(timedelta(days=2))
    assert Sweeper(bench.services).run_once() == 1  # One job was pruned.
    assert caplog.text.count("continuing with its other tasks") == 3


def test_pruning_backlog_continues_between_sweeps(bench: Workbench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Waiting for the next pruning interval would let the tables of a busy site grow without limit."""
    monkeypatch.setattr(pruner, "PRUNE_BATCH", 2)
    bench.define(lambda: None)
    for number in range(7):
        bench.add()
        bench.run()
        bench.storage.put_signal("shop", f"s{number}", 1, now=bench.clock.now())
    bench.clock.advance(timedelta(days=30))
    instance = Sweeper(bench.services)
    assert instance.run_once() == 4
    assert [instance.prune_more() for _ in range(4)] == [4, 4, 2, 0]


class FakeTime:
    """A replacement for the sweeper's ``time`` module, advanced by the test."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    def monotonic(self) -> float:
        return self.seconds


@pytest.fixture
def sweeper_time(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    fake_time = FakeTime()
    for module in (reclaimer, sweeper):
        monkeypatch.setattr(module, "time", fake_time)
    return fake_time


@pytest.mark.parametrize("failure", ["error", "hang"])
def test_leases_can_be_renewed_after_outage(
    bench: Workbench, storage: Any, sweeper_time: FakeTime, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    ttl = bench.services.options.lease_ttl
    sweeper = Sweeper(bench.services)

    def outage(**_: Any) -> list[Any]:
        sweeper_time.seconds += ttl.total_seconds()
        if failure == "error":
            raise Unavailable("the network is gone")
        return []

    with monkeypatch.context() as patch:
        patch.setattr(storage, "reclaim_expired", outage)
        with contextlib.suppress(Unavailable):
            sweeper.run_once()
    alive, dead = bench.add(), bench.add()
    job, _ = bench.claim()
    expire(bench, dead)  # This expires both leases.
    assert sweeper.run_once() == 0
    storage.renew_leases([Lease.from_job(job)], until=bench.clock.now() + ttl)
    sweeper_time.seconds += ttl.total_seconds() / 2
    assert sweeper.run_once() == 1
    assert [storage.get_job(job_id).state for job_id in (alive, dead)] == ["running", "ready"]


@pytest.mark.merge
@pytest.mark.postgres
def test_worker_started_during_outage_delays_reclaiming(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new worker may reach storage before the other workers have renewed their leases."""
    storage: Any = StorageProxy(make_postgres_store(), clock)
    bench = Workbench(storage, clock, sweep_interval_s=0.01)
    expire(bench, alive := bench.add())
    tries: list[str] = []
    swept = threading.Event()

    def fail_once() -> None:
        tries.append("schema")
        if len(tries) == 1:
            raise Unavailable("connection refused")

    def record_sweep() -> None:
        reclaim()
        swept.set()

    def spawn() -> Any:
        raise OSError("no process is needed")

    monkeypatch.setattr(storage, "check_schema", fail_once)
    monkeypatch.setattr(storage, "listener", lambda: None)
    supervisor = Supervisor(bench.services, spawn, SupervisorOptions())
    reclaim = supervisor._sweeper.reclaimer.run_once
    monkeypatch.setattr(supervisor._sweeper.reclaimer, "run_once", record_sweep)
    worker = threading.Thread(target=supervisor.run, daemon=True)
    worker.start()
    assert swept.wait(DEADLINE_S)
    supervisor._signals._on_signal(15, None)
    worker.join(DEADLINE_S)
    close(supervisor)
    assert storage.get_job(alive).state == "running"


def test_suspended_worker_does_not_reclaim_its_own_jobs(bench: Workbench, clock: SimClock) -> None:
    """Leases are not renewed while a laptop sleeps or a virtual machine is paused."""
    bench.add()
    job, _ = bench.claim()
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    supervisor._leases.add(1, job.leased_by or "", [(job.id, job.attempt, None)])
    clock.advance(bench.services.options.lease_ttl * 2)
    [reclaim] = [loop for loop in supervisor._loops if loop.name == "reclaim"]
    reclaim._callback()
    close(supervisor)
    assert bench.storage.get_job(job.id).state == "running"


def test_leases_can_be_renewed_after_sweeper_stalls(bench: Workbench, sweeper_time: FakeTime) -> None:
    """If the stalled process is the journal owner, no worker could renew its leases."""
    ttl = bench.services.options.lease_ttl
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    alive, dead = bench.add(), bench.add()
    job, _ = bench.claim()
    expire(bench, dead)
    assert sweeper.run_once() == 0
    bench.storage.renew_leases([Lease.from_job(job)], until=bench.clock.now() + ttl)
    sweeper_time.seconds += ttl.total_seconds() / 2
    assert sweeper.run_once() == 1
    assert [bench.storage.get_job(job_id).state for job_id in (alive, dead)] == ["running", "ready"]


def test_repeatedly_stalled_sweeper_still_reclaims(bench: Workbench, sweeper_time: FakeTime) -> None:
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    expire(bench, bench.add())
    assert sweeper.run_once() == 0
    expire(bench, bench.add())
    sweeper_time.seconds += 2 * bench.services.options.lease_ttl.total_seconds()
    assert sweeper.run_once() == 2


def test_slow_sweep_that_stalls_the_storage_makes_way_for_renewals_and_a_reclaim(
    bench: Workbench, storage: Any, clock: SimClock, sweeper_time: FakeTime
) -> None:
    """The sweep holds the only connection or the journal's lock, so the reclaimer's next call waits for it."""
    ttl, sweeps = bench.services.options.lease_ttl, []
    instance = Sweeper(bench.services)

    def stall(*, now: datetime) -> int:
        sweeps.append(now)
        expire(bench, bench.add(max_attempts=1))
        sweeper_time.seconds += 2 * ttl.total_seconds()
        return 0

    def wait_for_sweep() -> datetime:
        del storage.read_clock
        instance.maintain()
        return clock.now()

    storage.resettle_signals = stall
    for count in (1, 2):
        storage.read_clock = wait_for_sweep
        assert instance.reclaimer.run_once() == 0
        instance.maintain()
        assert len(sweeps) == count
        sweeper_time.seconds += ttl.total_seconds() / 2
        assert instance.reclaimer.run_once() == 1


@pytest.mark.usefixtures("one_owner")
def test_worker_reclaims_while_another_sweep_hangs(storage: Any, clock: SimClock) -> None:
    bench = Workbench(storage, clock, sweep_interval_s=0.01)
    hangs, may_return = threading.Event(), threading.Event()
    storage.resettle_lines = lambda now: hangs.set() or int(not may_return.wait(2 * DEADLINE_S))
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    loops = [loop for loop in supervisor._loops if loop.name in ("reclaim", "sweep")]
    for loop in loops:
        loop.start()
    try:
        assert hangs.wait(DEADLINE_S)
        job_id = bench.add()
        round_ = ClaimRound(leased_by="dead:1:1", lease_until=clock.now())
        storage.ack_and_claim([], round_, demands=[Demand(queue="default", take=1)], now=clock.now())
        eventually(lambda: storage.get_job(job_id).errors)
    finally:
        may_return.set()
        for loop in loops:
            loop.stop()
            assert loop.join(DEADLINE_S)
        close(supervisor)


@pytest.mark.first_case
@pytest.mark.parametrize("task", ["resettle_parents", "resettle_lines", "prune_jobs"])
@pytest.mark.parametrize("error", [StatementTimeout, Contended, Unavailable])
def test_sweep_that_keeps_timing_out_delays_no_reclaim_and_no_other_task(
    bench: Workbench,
    storage: Any,
    clock: SimClock,
    sweeper_time: FakeTime,
    caplog: pytest.LogCaptureFixture,
    task: str,
    error: type[Unavailable],
) -> None:
    """A journal's client raises ``Unavailable`` if the owner answers too slowly."""

    def time_out(*_: Any, **__: Any) -> int:
        sweeper_time.seconds += 61
        raise error("too slow")

    setattr(storage, task, time_out)
    storage.resettle_workflows = repair = mock.Mock(return_value=0)
    storage.prune_nodes = prune = mock.Mock(return_value=0)
    instance = Sweeper(bench.services)
    for count in (1, 2, 3):
        with pytest.raises(Unavailable) if error is Unavailable else contextlib.nullcontext():
            instance.maintain()
        assert (repair.call_count, prune.call_count) == (count, count)
        bench.add(max_attempts=1)
        round_ = ClaimRound(leased_by="dead:1:1", lease_until=clock.now())
        storage.ack_and_claim([], round_, demands=[Demand(queue="default", take=1)], now=clock.now())
        assert instance.reclaimer.run_once() == 1
    assert ("will try again: too slow" in caplog.text) == (error is not Unavailable)


def test_final_sweep_does_not_finish_after_a_timeout(bench: Workbench, storage: Any) -> None:
    """A worker with ``--until-empty`` would exit although jobs may be waiting for the repair."""
    storage.resettle_lines = mock.Mock(side_effect=StatementTimeout("too slow"))
    with pytest.raises(StatementTimeout):
        Sweeper(bench.services).finish()


@pytest.mark.postgres
def test_statement_timeout_is_not_logged_as_an_outage(
    make_postgres_store: Callable[..., PostgresStore],
    connection: psycopg.Connection[Any],
    clock: SimClock,
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Workbench(StorageProxy(make_postgres_store(statement_timeout_s=0.2), clock), clock)
    with connection.transaction():
        connection.execute("LOCK belay_x_nodes")
        Sweeper(bench.services).maintain()
    assert "could not prune heartbeats, and will try again: PostgreSQL cancelled" in caplog.text
    assert "unavailable" not in caplog.text


def test_long_sweep_interval_is_not_a_stall(storage: Any, clock: SimClock, sweeper_time: FakeTime) -> None:
    bench = Workbench(storage, clock, sweep_interval_s=600.0)
    sweeper = Sweeper(bench.services)
    sweeper.run_once()
    bench.add()
    bench.claim()
    clock.advance(600)
    sweeper_time.seconds += 600
    assert sweeper.run_once() == 1


@pytest.mark.parametrize("delayed", ["request", "response"])
def test_slow_clock_read_counts_as_stall_not_skew(
    bench: Workbench,
    storage: Any,
    clock: SimClock,
    sweeper_time: FakeTime,
    delayed: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Mistaking the delay for clock skew would log a false warning."""
    job_id, ttl = bench.add(), bench.services.options.lease_ttl
    bench.claim()

    def read_clock_slowly() -> datetime:
        sent_at = clock.now()
        received_at = clock.advance(2 * ttl)
        return received_at if delayed == "request" else sent_at

    storage.read_clock = read_clock_slowly
    sweeper = Sweeper(bench.services)
    assert sweeper.run_once() == 0
    del storage.read_clock
    sweeper_time.seconds += 2 * ttl.total_seconds()
    sweeper.run_once()
    sweeper_time.seconds += ttl.total_seconds() / 2
    sweeper.run_once()
    assert storage.get_job(job_id).state == "ready"
    assert "Sweeping is paused" not in caplog.text


@pytest.mark.postgres
def test_old_transaction_is_logged_once(
    make_postgres_store: Callable[..., PostgresStore],
    connection: psycopg.Connection[Any],
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """An open transaction prevents vacuum from removing dead rows."""
    monkeypatch.setattr(sweeper, "OLD_TRANSACTION_S", 0.0)
    monkeypatch.setattr(sweeper, "PRUNE_INTERVAL_S", 0.0)
    services = Workbench(StorageProxy(make_postgres_store(), clock), clock).services
    instance = Sweeper(services)
    with connection.transaction():
        connection.execute("SELECT 1")
        instance.run_once()
        instance.run_once()
        [message] = [record.getMessage() for record in caplog.records]
        assert f"(PostgreSQL pid {connection.info.backend_pid}) has been open" in message
    instance.run_once()
    assert len(caplog.records) == 1
