"""How a supervisor with ``--until-empty`` decides that no work is left."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_belay import step
from django_belay.contract.outcome import Awaiting
from django_belay.engine.endings.on_failure import defer_failure
from django_belay.engine.supervisor import cleanups, main
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.waker import wake_due
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import RetryAfter
from django_belay.records.quotas import LimitKey, Quota
from django_belay.storage.base import JobFilter
from tests.behaviour.engine.scheduler_helpers import entry, make_scheduler
from tests.behaviour.engine.sweeper_helpers import StorageProxy, close
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store, clock):
    return Workbench(StorageProxy(store, clock), clock)


def exits(bench, *, prepare=lambda supervisor: None, **options):
    """Return whether a supervisor whose only worker process is idle stops after one check."""
    supervisor = Supervisor(bench.services, lambda: 1 / 0, SupervisorOptions(until_empty=True), **options)
    member = SimpleNamespace(state="ready", status={"idle": True}, process=SimpleNamespace(pid=0))
    supervisor._pool.members, supervisor._pool.stop = [member], lambda *_: None
    supervisor._orphans = SimpleNamespace(reap=lambda keep: None)
    try:
        prepare(supervisor)
        supervisor._check_empty()
        supervisor._stop_if_empty()
    finally:
        close(supervisor)
    return supervisor._stopping.has_begun


@step
def undo() -> None:
    pass


def aborts(ctx) -> None:
    ctx.on_abort(undo)
    ctx.fail("out of stock")


def test_retry_that_is_claimed_during_the_check_counts_as_work(bench, store, clock):
    assert exits(bench)
    assert bench.run_once(lambda: 1 / 0).state == "ready"
    assert not exits(bench)

    def claim_first(queues, now):
        clock.advance(timedelta(hours=1))
        bench.claim()
        return store.has_retry_ahead(queues, now=now)

    bench.storage.has_retry_ahead = claim_first
    assert not exits(bench)


def test_step_that_awaits_a_retry_is_reported(bench, caplog):
    @step(backoff=[60])
    def fails() -> None:
        raise ValueError

    assert bench.run_once(lambda: fails()).state == "ready"
    with caplog.at_level(logging.INFO, worker_log.name):
        assert exits(bench)
    assert "scheduled, sleeping or waiting to retry a step in queues: default" in caplog.text


@pytest.mark.parametrize("cause", ["retry_after", "slot", "rate"])
def test_job_that_was_parked_by_a_limit_counts_as_work(store, clock, cause):
    bench = Workbench(StorageProxy(store, clock), clock, rates={"crm": (Quota(allowed=1, period_s=60),)})
    slots, started = bench.services.held_slots, clock.now()
    slots.on_held = lambda: slots.park(slots.find_excess(0).run)
    options = {"retry_after": {"max_attempts": 1}, "slot": {}, "rate": {"rate": "crm"}}

    @step(**options[cause])
    def fetch(page):
        if page and clock.now() == started:
            raise RetryAfter(2)

    def sync(ctx):
        fetch(0)
        fetch(1)
        ctx.sleep("next", 3600)

    assert bench.run_once(sync, max_attempts=20).attempt == 0
    assert not exits(bench)
    clock.advance(600)
    wake_due(bench.services)
    assert bench.run().state == "ready"
    assert exits(bench)


def test_job_at_a_spent_cap_does_not_count_as_work(store, clock):
    cap = Quota(unit="tokens", allowed=0, resets="daily", timezone="UTC")
    bench = Workbench(StorageProxy(store, clock), clock, rates={"plan": (cap,)})
    assert bench.run_once(lambda: step(name="ask", rate="plan")(lambda: None)()).state == "ready"
    assert exits(bench)
    store.put_cap(LimitKey("plan"), usd_micros=None, tokens=1, now=clock.now())
    assert not exits(bench)


def test_all_compensations_are_enqueued(bench, monkeypatch):
    monkeypatch.setattr(cleanups, "BATCH", 1)
    bench.define(aborts)
    for _ in range(3):
        bench.add(max_attempts=1)
        assert bench.run().state == "failed"
    assert not exits(bench)
    assert [bench.run().kind for _ in range(3)] == ["$cleanup:k"] * 3
    assert exits(bench)


def test_deferred_on_failure_job_is_enqueued(bench):
    failed = bench.run_once(lambda: 1 / 0, max_attempts=1)
    deployed = Workbench(bench.storage, bench.clock)
    defer_failure(deployed.services, failed)
    deployed.define(lambda: None, kind="handler")
    deployed.define(lambda: None, on_failure="handler")
    assert not exits(deployed)
    assert deployed.run().kind == "handler"


def test_wait_counts_as_work_only_after_its_deadline(bench, clock):
    bench.define(lambda: None)
    bench.add()
    wait = Awaiting(scope="s", name="paid", read_scopes=("s",), deadline=clock.now() + timedelta(hours=1))
    bench.write(replace(bench.execute(), outcome=wait))
    assert exits(bench)
    clock.advance(3600)
    assert not exits(bench)


def test_due_schedule_is_fired(bench, store, clock):
    scheduler = make_scheduler(store, clock, entry())
    assert exits(bench, scheduler=scheduler)
    clock.advance(60)
    assert not exits(bench, scheduler=scheduler)


def test_short_interval_does_not_prevent_the_exit(bench, store, clock, monkeypatch):
    def tick(supervisor):
        supervisor._tick()
        clock.advance(0.5)

    monkeypatch.setattr(main, "CHECK_S", 60)
    assert exits(
        bench, prepare=tick, scheduler=make_scheduler(store, clock, entry(expression="@every 100ms"))
    )


def test_job_that_runs_during_the_check_requires_another(bench, store):
    def run_after_the_sweep(supervisor):
        def finish():
            job = bench.run_once(aborts, max_attempts=1)
            held = {"t": "held", "r": "bench", "j": [(job.id, 1, None)]}
            supervisor._handle(SimpleNamespace(number=1), held)

        supervisor._sweeper.finish = finish

    assert not exits(bench, prepare=run_after_the_sweep)
    assert [job.state for job in store.list_jobs(JobFilter(), limit=9)] == ["failed"]


def test_lasting_faults_do_not_prevent_the_exit(bench, caplog):
    bench.storage.resettle_lines = lambda now: 1
    assert exits(bench, deliver_outbox=lambda: 1 / 0)
    assert "Unexpected error while looking for remaining work." in caplog.text
