"""A job with the Elixir SDK's reserved steps is left for that SDK (§2)."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Awaiting, Outcome, Snoozed
from django_belay.storage.base import Ack, NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.supervised import MakeChild, eventually
from tests.behaviour.workbench import Workbench

# The Erlang term [1000], which would be a valid list of child IDs if it were decoded.
ETF_IDS = b"\x83l\x00\x00\x00\x01b\x00\x00\x03\xe8j"


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock)


def add_foreign_job(bench: Workbench, step: str = "$spawn:x", outcome: Outcome | None = None) -> int:
    """Insert a job whose first run recorded a step in Erlang's format."""
    job_id = bench.add(max_attempts=1)
    job, now = bench.claim()
    bench.storage.put_step(job_id, NewStep(name=step, value=ETF_IDS), now=now)
    bench.write(Ack(lease=Lease.from_job(job), outcome=outcome or Snoozed(until=now)))
    bench.clock.advance(1)
    return job_id


@pytest.mark.parametrize("step", ["$sleep:x", "$spawn:x", "$await:go:1", "$await:go:1:until"])
def test_job_is_snoozed_before_its_code_runs(
    bench: Workbench, caplog: pytest.LogCaptureFixture, step: str
) -> None:
    calls: list[Any] = []
    bench.hook(job_started=calls.append)
    bench.define(lambda: calls.append("code"))
    job_id = add_foreign_job(bench, step)
    for delay_s in (1, 30, 30):
        row = bench.run()
        assert (row.state, row.attempt, row.errors) == ("ready", 0, [])
        assert row.ready_at is not None
        assert (row.ready_at - bench.clock.now()).total_seconds() == pytest.approx(delay_s, rel=0.26)
        bench.clock.advance(86_400)
    assert calls == []
    assert [(each.name, each.value) for each in bench.storage.get_steps(job_id)] == [(step, ETF_IDS)]
    assert caplog.text.count(f"Job {job_id} (k) has step {step!r}") == 3
    assert "an Elixir node serves queue 'default'" in caplog.text


def test_step_recorded_during_the_run_bypasses_except_exception(bench: Workbench) -> None:
    def job(ctx: Any) -> None:
        ctx.step("first", int)
        bench.storage.put_step(ctx.id, NewStep(name="$sleep:x", value=ETF_IDS), now=bench.clock.now())
        with suppress(Exception):
            ctx.sleep("x", 0)

    row = bench.run_once(job)
    assert (row.state, row.attempt, row.errors) == ("ready", 0, [])


def test_snoozed_job_can_be_cancelled(bench: Workbench) -> None:
    bench.define(lambda ctx: ctx.step("a", int))
    job_id = add_foreign_job(bench)
    bench.run()
    bench.storage.control(Cancel(reason="enough", tree=False), [job_id], now=bench.clock.now())
    assert bench.storage.get_job(job_id).state == "cancelled"


def test_snooze_preserves_a_timed_out_wait(bench: Workbench) -> None:
    """The Elixir SDK recognizes a timeout by the job's ``await_name``."""
    bench.define(lambda ctx: ctx.step("a", int))
    add_foreign_job(
        bench, outcome=Awaiting(scope="s", name="go", read_scopes=("s",), deadline=bench.clock.now())
    )
    row = bench.run()
    assert (row.state, row.await_name) == ("ready", "go")


@pytest.mark.parametrize("reason", ["foreign step", "unknown kind", "unknown argument"])
def test_worker_sets_no_timer_for_a_job_that_it_cannot_run(
    store: Storage, make_child: MakeChild, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """With a timer, it would claim the job again before the next poll of a worker that can run it."""
    worker, timers = make_child(lambda ctx: ctx.snooze(3600), concurrency=1), []
    monkeypatch.setattr(worker.process.slots, "poke_in", timers.append)
    if reason == "foreign step":
        add_foreign_job(Workbench(store, SimClock(worker.bench.clock.now() - timedelta(seconds=1))))
    else:
        worker.add(**{"kind": "other"} if reason == "unknown kind" else {"input": {"new": 1}})
    worker.add(priority=1)
    worker.start()
    eventually(lambda: timers)
    assert timers == [pytest.approx(3600, abs=600)]
