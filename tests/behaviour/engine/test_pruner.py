"""Pruning keeps pace with finishing jobs, or says that it doesn't."""

from __future__ import annotations

import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_belay.engine import loop
from django_belay.engine.supervisor import pruner
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.pruner import Pruner
from tests.behaviour.engine.sweeper_helpers import close
from tests.behaviour.supervised import DEADLINE_S, eventually
from tests.behaviour.workbench import Workbench

pytestmark = [pytest.mark.postgres, pytest.mark.merge]
MINUTE = timedelta(minutes=1)


@pytest.fixture
def bench(make_postgres_store, clock, monkeypatch):
    monkeypatch.setattr(pruner, "PRUNE_BATCH", 1)
    return Workbench(make_postgres_store(), clock, sweep_interval_s=600.0)


@pytest.fixture
def add_expiring(bench, connection):
    def add(count, *, start, every=MINUTE):
        """Add succeeded jobs whose retention periods end at regular intervals."""
        connection.execute(
            "INSERT INTO belay_jobs (kind, queue, state, inserted_at, finished_at)"
            " SELECT 'k', 'default', 'succeeded', %(first)s, %(first)s + n * %(every)s"
            "   FROM generate_series(0, %(count)s - 1) AS n",
            {
                "first": start - bench.services.options.retention_policy.periods["succeeded"],
                "every": every,
                "count": count,
            },
        )

    return add


def count_jobs(connection):
    return connection.execute("SELECT count(*) FROM belay_jobs").fetchone()[0]


def test_worker_prunes_a_backlog_without_waiting_for_another_sweep(bench, add_expiring, connection, clock):
    add_expiring(20, start=clock.now() - 30 * MINUTE)
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    supervisor._sweeper._clock_check.read = clock.now
    [sweeping] = [one for one in supervisor._loops if one.name == "sweep"]
    sweeping.start()
    try:
        eventually(lambda: count_jobs(connection) == 0)
    finally:
        sweeping.stop()
        assert sweeping.join(DEADLINE_S)
        close(supervisor)


def test_endless_backlog_does_not_delay_sweeps(monkeypatch):
    calls, done = [], threading.Event()
    # Each batch takes a second.
    monkeypatch.setattr(loop, "time", SimpleNamespace(monotonic=lambda: calls.count("batch")))

    def sweep():
        calls.append("sweep")
        if calls.count("sweep") == 3:
            sweeping.stop()
            done.set()

    sweeping = loop.Loop("sweep", sweep, interval_s=2, meanwhile=lambda: calls.append("batch") or True)
    sweeping.start()
    assert done.wait(DEADLINE_S)
    assert sweeping.join(DEADLINE_S)
    assert calls == ["sweep", "batch", "batch"] * 2 + ["sweep"]


def test_jobs_that_are_kept_do_not_pause_pruning(bench, add_expiring, connection, clock, monkeypatch):
    monkeypatch.setattr(pruner, "PRUNE_BATCH", 20)
    add_expiring(400, start=clock.now() - 500 * MINUTE)
    connection.execute("UPDATE belay_jobs SET parent_id = %s WHERE id %% 10 <> 0", [bench.add()])
    instance = Pruner(bench.services)
    instance.begin(clock.now())
    assert 0 < instance.prune() < 20
    while instance.prune():
        pass
    assert count_jobs(connection) == 360 + 1


def run(instance, clock, *, periods, batches):
    """Return whether pruning is falling behind at the start of each five minutes."""
    reports = []
    for _ in range(periods):
        instance.begin(clock.now())
        reports.append(instance.growing_lag is not None)
        for _ in range(batches):
            instance.prune()
        clock.advance(5 * MINUTE)
    return reports


def test_falling_behind_is_reported_until_pruning_gains_ground(bench, add_expiring, clock):
    add_expiring(60, start=clock.now() - 2 * MINUTE)
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions())
    close(supervisor)
    instance = supervisor._sweeper.pruner
    assert run(instance, clock, periods=5, batches=2) == [False, False, False, True, True]
    member = SimpleNamespace(
        process=SimpleNamespace(pid=1),
        status={},
        **dict.fromkeys(["state", "kinds", "incarnation", "ready_at", "claimed_at"]),
    )
    assert supervisor._heartbeats.build_row(member).facts["prune_lag_s"] == 15 * 60
    assert run(instance, clock, periods=2, batches=6) == [True, False]


def test_catching_up_is_not_reported_even_after_an_outage(bench, add_expiring, clock):
    """A worker may start after a weekend, or after the retention period was shortened."""
    add_expiring(100, start=clock.now() - timedelta(days=2))
    instance = Pruner(bench.services)
    assert not any(run(instance, clock, periods=4, batches=6))
    clock.advance(timedelta(hours=1))
    assert not any(run(instance, clock, periods=4, batches=6))


def test_jobs_that_are_kept_are_not_a_backlog(bench, add_expiring, connection, clock):
    add_expiring(100, start=clock.now() - timedelta(days=2), every=timedelta(0))
    connection.execute("UPDATE belay_jobs SET parent_id = %s", [bench.add()])
    assert not any(run(Pruner(bench.services), clock, periods=5, batches=2))
