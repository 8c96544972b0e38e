"""Waiting for signals, steering and sleeping inside a job (§7, §8.1)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Reschedule
from django_belay.contract.job import Job
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.exceptions import SignalTimeout
from django_belay.storage.base import NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock)


def send(bench: Workbench, scope: str, payload: Any, name: str = "go") -> list[int]:
    return bench.storage.put_signal(scope, name, payload, now=bench.clock.now())


def result(row: Job) -> Any:
    assert row.state == "succeeded", row.errors
    return envelope.decode(row.result)


def steps(bench: Workbench, job_id: int) -> dict[str, Any]:
    return {step.name: envelope.decode(step.value) for step in bench.storage.get_steps(job_id)}


def test_wait_parks_job_until_signal_is_sent(bench: Workbench, clock: SimClock) -> None:
    effects: list[int] = []

    def job(ctx: JobContext) -> Any:
        ctx.step("pre", lambda: effects.append(ctx.attempt))
        return ctx.wait_signal("go", timeout=60)

    row = bench.run_once(job)
    assert (row.state, row.attempt, row.lease_until) == ("awaiting", 0, None)
    assert (row.await_scope, row.await_name) == (f"job:{row.id}", "go")
    assert row.ready_at == clock.now() + timedelta(seconds=60)
    clock.advance(5)
    assert send(bench, f"job:{row.id}", {"by": "ann"}) == [row.id]
    row = bench.run()
    assert result(row) == {"by": "ann"}
    assert (row.attempt, effects) == (1, [1])


def test_wait_for_existing_signal_does_not_park(bench: Workbench) -> None:
    bench.define(lambda ctx: ctx.wait_signal("go"))
    job_id = bench.add()
    send(bench, f"job:{job_id}", [1])
    assert result(bench.run()) == [1]


@pytest.mark.parametrize("payload", [None, False, 0, "", {}])
def test_falsy_payload_is_delivered(bench: Workbench, payload: Any) -> None:
    bench.define(lambda ctx: [ctx.wait_signal("go")])
    job_id = bench.add()
    send(bench, f"job:{job_id}", payload)
    assert result(bench.run()) == [payload]


@pytest.mark.parametrize("timeout", [10, 10.0, timedelta(seconds=10)])
def test_recorded_timeout_is_replayed_on_retry(bench: Workbench, clock: SimClock, timeout: Any) -> None:

    def job(ctx: JobContext) -> str:
        try:
            ctx.wait_signal("go", timeout=timeout)
        except SignalTimeout:
            outcome = "timed out"
        else:
            outcome = "signalled"
        if ctx.step("once", lambda: ctx.attempt) == ctx.attempt:
            raise ConnectionError("after the timeout")
        return outcome

    bench.define(job, backoff=[0.0])
    job_id = bench.add()
    assert bench.run().state == "awaiting"
    clock.advance(10)
    assert bench.run().state == "ready"
    assert steps(bench, job_id)["$await:go:1"] == {"timeout": True, "version": 2}
    # A signal that arrives after the timeout was recorded does not change the result.
    send(bench, f"job:{job_id}", 1)
    row = bench.run()
    assert result(row) == "timed out"
    assert (row.await_scope, row.await_name) == (None, None)


def test_deadline_is_recorded_before_parking(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: ctx.wait_signal("go", timeout=60))
    job_id = bench.add()
    ack = bench.execute()
    assert ack is not None
    until = (clock.now() + timedelta(seconds=60)).isoformat().replace("+00:00", "Z")
    assert steps(bench, job_id)["$await:go:1:until"]["until"] == until
    # Simulate a crash before the ack is written. The next attempt keeps the deadline.
    clock.advance(40)
    bench.storage.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
    row = bench.run()
    assert (row.state, row.ready_at) == ("awaiting", clock.now() + timedelta(seconds=20))


def test_recorded_payload_is_replayed_on_retry(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> Any:
        value = ctx.wait_signal("go")
        if ctx.attempt == 1:
            raise ConnectionError
        return value

    bench.define(job, backoff=[0.0])
    job_id = bench.add()
    send(bench, f"job:{job_id}", 1)
    assert bench.run().state == "ready"
    send(bench, f"job:{job_id}", 2)
    assert result(bench.run()) == 1


def test_second_wait_after_timeout_parks_again(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> Any:
        seen = []
        for _ in range(3):
            try:
                return [*seen, ctx.wait_signal("go", timeout=10)]
            except SignalTimeout:
                seen.append("late")
        return seen

    row = bench.run_once(job)
    clock.advance(10)
    row = bench.run()
    assert (row.state, row.ready_at) == ("awaiting", clock.now() + timedelta(seconds=10))
    clock.advance(9)
    send(bench, f"job:{row.id}", "x")
    assert result(bench.run()) == ["late", "x"]


def test_crash_before_second_park_does_not_time_out_second_wait(bench: Workbench, clock: SimClock) -> None:
    """After the crash, the job's await columns still describe the first wait."""

    def job(ctx: JobContext) -> Any:
        try:
            return ctx.wait_signal("go", timeout=10)
        except SignalTimeout:
            return ctx.wait_signal("go", timeout=1000)

    row = bench.run_once(job)
    clock.advance(10)
    assert bench.execute() is not None  # Discard the ack to simulate a crash.
    assert "$await:go:2:until" in steps(bench, row.id)
    clock.advance(60)
    bench.storage.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
    assert bench.storage.get_job(row.id).await_name == "go"
    row = bench.run()
    assert (row.state, row.ready_at) == ("awaiting", clock.now() + timedelta(seconds=940))


@pytest.mark.parametrize("timeout", [1000, None])
def test_rescheduling_times_out_current_wait(
    bench: Workbench, clock: SimClock, timeout: float | None
) -> None:
    def job(ctx: JobContext) -> Any:
        try:
            ctx.wait_signal("go", timeout=timeout)
        except SignalTimeout:
            return ctx.wait_signal("go", timeout=timeout)

    row = bench.run_once(job)
    clock.advance(1)
    bench.storage.control(Reschedule(ready_at=clock.now()), [row.id], now=clock.now())
    row = bench.run()
    assert row.state == "awaiting"
    assert steps(bench, row.id)["$await:go:1"] == {"timeout": True, "version": 2}
    assert "$await:go:2" not in steps(bench, row.id)
    clock.advance(1)
    bench.storage.control(Reschedule(ready_at=clock.now()), [row.id], now=clock.now())
    row = bench.run()
    assert steps(bench, row.id)["$await:go:2"] == {"timeout": True, "version": 2}


def test_second_wait_returns_same_signal(bench: Workbench) -> None:
    bench.define(lambda ctx: [ctx.wait_signal("go"), ctx.wait_signal("go", newer=False)])
    job_id = bench.add()
    send(bench, f"job:{job_id}", 1)
    assert result(bench.run()) == [1, 1]


def test_clear_signal_is_not_repeated_on_replay(bench: Workbench, clock: SimClock) -> None:
    """Clearing again would delete a newer signal, and the job would wait forever."""

    def job(ctx: JobContext) -> Any:
        first = ctx.wait_signal("go")
        existed = ctx.clear_signal("go")
        return [first, existed, ctx.wait_signal("go")]

    bench.define(job)
    job_id = bench.add()
    send(bench, f"job:{job_id}", 1)
    assert bench.run().state == "awaiting"
    send(bench, f"job:{job_id}", 2)
    assert result(bench.run()) == [1, True, 2]


def test_clear_signal_returns_whether_scope_had_signal(bench: Workbench) -> None:
    bench.define(lambda ctx: [ctx.clear_signal("go", scope="orders"), ctx.clear_signal("go")])
    bench.add()
    send(bench, "orders", 1)
    assert result(bench.run()) == [True, False]
    assert bench.storage.list_signals("orders") == []


def test_a_run_that_lost_its_lease_clears_nothing(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: ctx.clear_signal("go"))
    job_id = bench.add()
    send(bench, f"job:{job_id}", 1)
    lost = bench.prepare()
    clock.advance(60)
    bench.storage.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
    assert bench.runner.execute(lost) is None  # type: ignore[arg-type]
    assert len(bench.storage.list_signals(f"job:{job_id}")) == 1
    assert result(bench.run()) is True


def test_newer_waits_for_later_payload(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> Any:
        return [ctx.wait_signal("go", newer=True) for _ in range(3)]

    bench.define(job)
    job_id = bench.add()
    send(bench, f"job:{job_id}", 1)
    assert bench.run().state == "awaiting"
    assert bench.storage.resettle_signals(now=clock.now()) == 0
    assert send(bench, f"job:{job_id}", 2) == [job_id]  # The clock has not advanced.
    assert bench.run().state == "awaiting"
    send(bench, f"job:{job_id}", 3)
    assert result(bench.run()) == [1, 2, 3]


def test_newer_skips_old_payload_in_higher_priority_scope(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: [ctx.wait_signal("go"), ctx.wait_signal("go", newer=True)])
    job_id = bench.add(workflow_id="w", wf_name="a")
    send(bench, f"job:{job_id}", "job")
    clock.advance(1)
    send(bench, "wf:w", "workflow")
    assert result(bench.run()) == ["job", "workflow"]


@pytest.mark.parametrize("sent_to", ["orders", "job", "wf:w"])
def test_wait_reads_explicit_job_and_workflow_scopes(bench: Workbench, sent_to: str) -> None:
    bench.define(lambda ctx: ctx.wait_signal("go", scope="orders"))
    job_id = bench.add(workflow_id="w", wf_name="a")
    assert bench.run().await_scope == "orders"
    send(bench, sent_to if sent_to != "job" else f"job:{job_id}", sent_to)
    assert result(bench.run()) == sent_to


def test_scope_precedence_is_explicit_then_job_then_workflow(bench: Workbench) -> None:
    def job(ctx: JobContext) -> Any:
        seen = []
        for scope in ("orders", f"job:{ctx.id}", "wf:w"):
            seen.append(ctx.wait_signal("go", scope="orders"))
            ctx.clear_signal("go", scope)
        return seen

    bench.define(job)
    job_id = bench.add(workflow_id="w", wf_name="a")
    for scope in ("wf:w", f"job:{job_id}", "orders"):
        send(bench, scope, scope)
    assert result(bench.run()) == ["orders", f"job:{job_id}", "wf:w"]


def test_zero_timeout_does_not_park(bench: Workbench) -> None:
    def job(ctx: JobContext) -> Any:
        try:
            return ctx.wait_signal("go", timeout=0)
        except SignalTimeout:
            return "not there"

    assert result(bench.run_once(job)) == "not there"


def test_waiting_job_can_be_cancelled(bench: Workbench, clock: SimClock) -> None:
    row = bench.run_once(lambda ctx: ctx.wait_signal("go"))
    bench.storage.control(Cancel(reason="enough"), [row.id], now=clock.now())
    assert bench.storage.get_job(row.id).state == "cancelled"


def test_cancellation_before_park_takes_effect(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> Any:
        bench.storage.control(Cancel(reason="enough"), [ctx.id], now=clock.now())
        return ctx.wait_signal("go")

    assert bench.run_once(job).state == "cancelled"


def test_park_bypasses_except_exception(bench: Workbench) -> None:
    def job(ctx: JobContext) -> Any:
        try:
            return ctx.wait_signal("go")
        except Exception:
            return "swallowed"

    assert bench.run_once(job).state == "awaiting"


@pytest.mark.parametrize(
    ("name", "value"),
    [("$await:go:1", 7), ("$await:go:1:until", "soon"), ("$await:go:1:until", {"until": "soon"})],
)
def test_malformed_reserved_step_is_rejected(
    bench: Workbench, clock: SimClock, name: str, value: Any
) -> None:
    bench.define(
        lambda ctx: ctx.snooze(1) if ctx.job.ready_at == ctx.job.inserted_at else ctx.wait_signal("go")
    )
    job_id = bench.add()
    bench.storage.put_step(job_id, NewStep(name=name, value=envelope.encode(value)), now=clock.now())
    bench.run()
    clock.advance(1)
    row = bench.run()
    assert row.errors[-1]["type"].endswith("ForeignReservedStep")


@pytest.mark.parametrize(
    "arguments",
    [
        {"name": ""},
        {"name": "$children"},
        {"name": "n" * 1001},
        {"name": 7},
        {"name": "a\x00b"},
        {"name": "go", "timeout": 1e12},
        {"name": "go", "timeout": float("nan")},
        {"name": "go", "timeout": float("inf")},
        {"name": "go", "timeout": "soon"},
        {"name": "go", "timeout": True},
        {"name": "go", "scope": ""},
        {"name": "go", "scope": "\ud800"},
    ],
    ids=lambda arguments: repr(arguments)[:40],
)
def test_invalid_wait_arguments_are_rejected(
    journal_store: Storage, clock: SimClock, arguments: dict[str, Any]
) -> None:
    bench = Workbench(journal_store, clock)

    def job(ctx: JobContext) -> None:
        with pytest.raises(ValueError):  # noqa: PT011 - the message differs by argument
            ctx.wait_signal(**arguments)

    row = bench.run_once(job)
    assert row.state == "succeeded"
    assert steps(bench, row.id) == {}


@pytest.mark.parametrize("argument", ["name", "scope"])
def test_signal_name_and_scope_are_limited_to_1000_bytes(bench: Workbench, argument: str) -> None:
    """Clients cannot send a longer name or scope, so the job would wait forever."""
    longest = "é" * 500
    bench.define(lambda ctx, value: ctx.wait_signal(**{"name": "go", argument: value}))
    bench.add(input={"value": longest})
    assert bench.run().state == "awaiting"

    bench.add(input={"value": longest + "x"}, max_attempts=1)
    row = bench.run()
    assert (row.state, steps(bench, row.id)) == ("failed", {})
    assert row.errors[0]["type"] == "ValueError"
    assert row.errors[0]["error"] == f"Signal {argument}: is 1,001 bytes long; the limit is 1,000"


def test_steering_returns_latest_payload_without_consuming_it(bench: Workbench) -> None:
    def job(ctx: JobContext) -> Any:
        seen = [ctx.steering()]
        for text in ("shorter", "longer"):
            bench.storage.put_signal(f"job:{ctx.id}", "$steer", {"text": text}, now=bench.clock.now())
            seen += [ctx.steering(), ctx.steering()]
        return seen

    shorter, longer = {"text": "shorter"}, {"text": "longer"}
    assert result(bench.run_once(job)) == [None, shorter, shorter, longer, longer]


def test_sleep_lasts_until_recorded_time(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> Any:
        ctx.sleep("night", 100)
        return clock.now().isoformat()

    row = bench.run_once(job)
    wake_at = clock.now() + timedelta(seconds=100)
    assert (row.state, row.ready_at, row.attempt) == ("ready", wake_at, 0)
    clock.advance(40)
    bench.storage.control(Reschedule(ready_at=clock.now()), [row.id], now=clock.now())
    assert bench.run().ready_at == wake_at
    clock.advance(60)
    row = bench.run()
    assert result(row) == wake_at.isoformat()
    assert row.attempt == 1


def test_differently_named_sleeps_run_in_sequence(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> None:
        ctx.sleep("a", timedelta(seconds=5))
        ctx.sleep("b", 5.0)
        ctx.sleep("c", 0)

    row = bench.run_once(job)
    for _ in range(2):
        assert row.ready_at == clock.now() + timedelta(seconds=5)
        clock.advance(5)
        row = bench.run()
    assert row.state == "succeeded"


def test_invalid_sleep_arguments_are_rejected(bench: Workbench) -> None:
    def job(ctx: Any) -> None:
        for name, seconds in [("", 1), ("$x", 1), ("a", 1e12), ("a", None), ("a", "soon")]:
            with pytest.raises(ValueError, match=r"step name|duration|number of seconds"):
                ctx.sleep(name, seconds)

    assert bench.run_once(job).state == "succeeded"
