"""Durable steps: recording, replay and budgets (§8.2)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from django_belay import step
from django_belay._api import running
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel
from django_belay.contract.money import Cost
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.durable import durable_run
from django_belay.engine.durable.history import steps
from django_belay.engine.execution.runner import Runner
from django_belay.exceptions import StepTooLarge, Unavailable
from django_belay.records.reserved import ANCESTORS_KEY
from django_belay.storage.base import NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench

ETF_ATOM_OK = b"\x83w\x02ok"


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock)


class StorageSpy:
    """Wraps a backend to record calls and drop one response for each method name in ``lost_responses``."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.calls: list[str] = []
        self.lost_responses: list[str] = []

    def pinned_to(self, jobs: Any) -> StorageSpy:
        return self

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.storage, name)
        if not callable(method):
            return method

        def call(*args: Any, **kwargs: Any) -> Any:
            self.calls.append(name)
            response = method(*args, **kwargs)
            if name in self.lost_responses:
                self.lost_responses.remove(name)
                raise Unavailable("the response was lost")
            return response

        return call


def resume(bench: Workbench, job_id: int, clock: SimClock) -> None:
    """Expire and reclaim the job's lease, so that the job is ready again."""
    clock.advance(bench.services.options.lease_ttl * 2)
    bench.storage.reclaim_expired(now=clock.now(), backoff=lambda n: clock.now() - clock.now())
    assert bench.storage.get_job(job_id).state == "ready"


def test_recorded_step_does_not_run_again(bench: Workbench, clock: SimClock) -> None:
    calls: list[str] = []

    def body(name: str) -> Any:
        calls.append(name)
        return {"name": name, "pair": (1, 2)}

    def job(ctx: JobContext) -> Any:
        values = [ctx.step("a", body, "a"), ctx.step("b", body, "b")]
        if ctx.attempt == 1:
            raise ConnectionError("after the steps")
        return values

    bench.define(job, backoff=[0.0])
    bench.add()
    bench.run()
    row = bench.run()
    assert calls == ["a", "b"]
    assert envelope.decode(row.result) == [{"name": n, "pair": [1, 2]} for n in "ab"]


def test_step_returns_same_value_as_its_replay(bench: Workbench) -> None:
    seen: list[Any] = []
    bench.run_once(lambda ctx: seen.append(ctx.step("a", lambda: (1, 2))))
    assert seen == [[1, 2]]


def test_failed_step_is_not_recorded(bench: Workbench) -> None:
    def job(ctx: JobContext) -> int:
        return ctx.step("a", lambda: 1 // (ctx.attempt - 1))

    bench.define(job, backoff=[0.0])
    job_id = bench.add()
    bench.run()
    assert bench.storage.get_steps(job_id) == []
    assert envelope.decode(bench.run().result) == 1


def test_step_history_is_loaded_once_and_only_when_resuming(store: Storage, clock: SimClock) -> None:
    spy: Any = StorageSpy(store)
    bench = Workbench(spy, clock)

    def job(ctx: JobContext) -> None:
        for name in "abc":
            ctx.step(name, int)
        if ctx.attempt == 1:
            raise ValueError

    bench.define(job, backoff=[0.0])
    bench.add()
    clock.advance(1)
    run = bench.prepare()
    spy.calls.clear()
    ack = bench.runner.execute(run)  # type: ignore[arg-type]
    assert spy.calls == ["get_run_status", "put_step"] * 3
    bench.write(ack)  # type: ignore[arg-type]
    clock.advance(1)
    run = bench.prepare()
    spy.calls.clear()
    bench.runner.execute(run)  # type: ignore[arg-type]
    assert spy.calls == ["get_steps"]


@pytest.fixture
def reusing(store: Storage, clock: SimClock, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A workbench that reuses the run status as a worker does, with simulated time and a storage spy."""
    spy: Any = StorageSpy(store)
    bench = Workbench(spy, clock)
    bench.runner = Runner(replace(bench.services, reuses_status=True))
    for module in (durable_run, running, steps):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now().timestamp())
    return bench


@pytest.mark.parametrize(
    ("fields", "reads"),
    [
        ({}, 0),
        ({"budget_tokens": 0}, 3),
        ({"budget_usd_micros": 0}, 3),
        ({"parent_id": 4711, "meta": {ANCESTORS_KEY: [4711]}}, 3),
    ],
)
def test_consecutive_steps_reread_status_only_with_a_budget(reusing: Any, fields: Any, reads: int) -> None:
    reusing.define(lambda ctx: [ctx.step(name, int) for name in "abc"])
    reusing.add(**fields)
    reusing.clock.advance(1)
    row = reusing.run()
    assert (row.state, reusing.storage.calls.count("get_run_status")) == ("succeeded", reads)


@pytest.mark.parametrize(("slow_code", "reads"), [("engine", 0), ("job", 2)])
def test_only_the_jobs_own_time_makes_a_step_reread_status(reusing, clock, monkeypatch, slow_code, reads):
    def take_time(code):
        if code == slow_code:
            clock.advance(0.001)

    def examine_slowly(*args):
        take_time("engine")
        return examine(*args)

    @step
    def double(number: int) -> int:
        return 2 * number

    def job():
        for number in range(2):
            take_time("job")
            double(number)

    examine = running.examine_arguments
    monkeypatch.setattr(running, "examine_arguments", examine_slowly)
    reusing.define(job)
    reusing.add()
    clock.advance(1)
    assert (reusing.run().state, reusing.storage.calls.count("get_run_status")) == ("succeeded", reads)


@pytest.mark.parametrize("when", ["before steps", "in step", "between steps", "slow claim", "slow write"])
def test_status_reuse_does_not_miss_cancellation(reusing: Any, clock: SimClock, when: str) -> None:
    ran: list[str] = []

    def reach(point: str) -> None:
        if point == when:
            reusing.storage.control(Cancel(reason="operator"), [job_id], now=clock.now())
            clock.advance(0.021 if when.startswith("slow") else 0.001)

    def put_step(*args: Any, **kwargs: Any) -> Any:
        written = reusing.storage.storage.put_step(*args, **kwargs)
        reach("slow write")
        return written

    def job(ctx: JobContext) -> None:
        reach("before steps")
        if when not in ("before steps", "slow claim"):
            ctx.step("before", reach, "in step")
        reach("between steps")
        ctx.step("after", ran.append, "after")

    reusing.storage.put_step = put_step
    reusing.define(job)
    job_id = reusing.add()
    clock.advance(1)
    run = reusing.prepare()
    reach("slow claim")
    reusing.write(reusing.runner.execute(run))
    assert (reusing.storage.get_job(job_id).state, ran) == ("cancelled", [])


def test_snoozed_job_replays_its_steps(bench: Workbench, clock: SimClock) -> None:
    """The job has recorded steps even though its attempt number is 1 again."""
    calls: list[int] = []

    def job(ctx: JobContext) -> None:
        ctx.step("a", lambda: calls.append(1))
        if clock.now() < until:
            ctx.snooze(10)

    until = clock.now() + bench.services.options.lease_ttl / 10
    bench.define(job)
    bench.add()
    assert bench.run().state == "ready"
    clock.advance(10)
    assert bench.run().state == "succeeded"
    assert calls == [1]


def test_steps_are_replayed_when_clock_is_frozen(bench: Workbench) -> None:
    calls: list[int] = []

    def job(ctx: JobContext) -> None:
        ctx.step("a", lambda: calls.append(1))
        if len(seen) < 2:
            seen.append(1)
            ctx.snooze(0)

    seen: list[int] = []
    bench.define(job)
    bench.add()
    states = [bench.run().state for _ in range(3)]
    assert (states, calls) == (["ready", "ready", "succeeded"], [1])


def test_the_budget_stops_the_job_at_the_step_that_crosses_it(bench: Workbench) -> None:
    """The third step of $0.20 exceeds the budget of $0.50."""

    def job(ctx: JobContext) -> None:
        for number in range(5):
            try:
                ctx.step(f"b{number}", int, cost=Cost(usd="0.20", tokens=10))
            except Exception:
                pytest.fail("BudgetStop must not be an Exception.")

    row = bench.run_once(job, budget_usd_micros=500_000)
    assert (row.state, row.spent_usd_micros, row.spent_tokens) == ("failed", 600_000, 30)
    assert row.errors[-1]["error"] == "budget_exceeded"
    assert "$0.6" in row.errors[-1]["detail"]
    assert [step.name for step in bench.storage.get_steps(row.id)] == ["b0", "b1", "b2"]


def test_no_step_runs_after_crash_with_exceeded_budget(bench: Workbench, clock: SimClock) -> None:
    """The budget is also checked before each step (§8.2)."""
    calls: list[str] = []

    def job(ctx: JobContext) -> None:
        for name in "ab":
            ctx.step(name, lambda name=name: calls.append(name), cost=Cost(usd=1))

    bench.define(job)
    job_id = bench.add(budget_usd_micros=500_000)
    assert bench.execute() is not None  # budget_exceeded, but its ack is never written
    resume(bench, job_id, clock)
    row = bench.run()
    assert (row.state, row.errors[-1]["error"], calls) == ("failed", "budget_exceeded", ["a"])


def test_a_cost_may_depend_on_the_value(bench: Workbench) -> None:
    row = bench.run_once(
        lambda ctx: ctx.step("a", lambda: {"tokens": 120}, cost=lambda v: Cost(tokens=v["tokens"]))
    )
    assert row.spent_tokens == 120


@pytest.mark.parametrize("budget", ["budget_usd_micros", "budget_tokens"])
def test_last_step_over_budget_fails_the_job(bench: Workbench, budget: str) -> None:
    returned: list[int] = []

    def job(ctx: JobContext) -> None:
        returned.append(ctx.step("only", int, cost=Cost(usd=1, tokens=2)))

    row = bench.run_once(job, **{budget: 1})
    assert (row.state, returned) == ("failed", [])
    assert row.errors[-1]["error"] == "budget_exceeded"


def test_cancellation_takes_effect_at_next_step(bench: Workbench, clock: SimClock) -> None:
    calls: list[str] = []

    def job(ctx: JobContext) -> None:
        ctx.step("before", calls.append, "before")
        bench.storage.control(Cancel(reason="operator"), [ctx.id], now=clock.now())
        ctx.step("after", calls.append, "after")

    row = bench.run_once(job)
    assert (row.state, calls) == ("cancelled", ["before"])


def test_a_lost_lease_is_noticed_at_the_next_step(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext) -> None:
        ctx.step("before", int)
        resume(bench, ctx.id, clock)
        ctx.step("after", lambda: pytest.fail("ran without a lease"))

    bench.define(job)
    job_id = bench.add()
    assert bench.execute() is None
    assert [step.name for step in bench.storage.get_steps(job_id)] == ["before"]


def test_first_recorded_step_value_wins(bench: Workbench, clock: SimClock) -> None:
    """Another run records the step first. Both runs executed it, so both costs are charged."""

    def body(ctx: JobContext) -> str:
        other = NewStep(name="a", value=b'"theirs"', usd_micros=3)
        bench.storage.put_step(ctx.id, other, now=clock.now())
        return "ours"

    row = bench.run_once(lambda ctx: ctx.step("a", body, ctx, cost=Cost(usd="0.000004")))
    assert (envelope.decode(row.result), row.spent_usd_micros) == ("theirs", 7)


def test_a_resent_step_is_charged_once(store: Storage, clock: SimClock) -> None:
    spy: Any = StorageSpy(store)
    bench = Workbench(spy, clock)
    spy.lost_responses = ["put_step"]
    row = bench.run_once(lambda ctx: ctx.step("a", lambda: "v", cost=Cost(tokens=5)))
    assert (row.state, envelope.decode(row.result), row.spent_tokens) == ("succeeded", "v", 5)


def test_step_is_retried_during_storage_outage(store: Storage, clock: SimClock) -> None:
    spy: Any = StorageSpy(store)
    bench = Workbench(spy, clock)
    spy.lost_responses = ["get_run_status"] * 2
    assert bench.run_once(lambda ctx: ctx.step("a", int)).state == "succeeded"
    assert spy.calls.count("get_run_status") == 3


def test_oversized_step_value_fails_job(store: Storage, clock: SimClock) -> None:
    bench = Workbench(store, clock, max_step_bytes=100)
    row = bench.run_once(lambda ctx: ctx.step("a", lambda: "x" * 200))
    assert (row.state, bench.storage.get_steps(row.id)) == ("failed", [])
    assert row.errors[0]["type"].endswith(StepTooLarge.__name__)


def test_invalid_step_name_is_rejected(bench: Workbench) -> None:
    def job(ctx: Any) -> None:
        for name in ("", "$mine", "a" * 256, "a\x00", "\ud800", 7, None):
            with pytest.raises(ValueError, match="step name"):
                ctx.step(name, int)

    assert bench.run_once(job).state == "succeeded"


def test_reserved_steps_of_another_sdk_are_not_interpreted(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: ctx.step("a", int))
    job_id = bench.add()
    bench.claim()
    bench.storage.put_step(job_id, NewStep(name="$sleep:x", value=ETF_ATOM_OK), now=clock.now())
    resume(bench, job_id, clock)
    row = bench.run()
    assert row.state == "ready"
    assert [step.name for step in bench.storage.get_steps(job_id)] == ["$sleep:x"]


def test_steps_of_another_sdk_are_read(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: ctx.step("a", lambda: pytest.fail("A recorded step ran again.")))
    job_id = bench.add()
    bench.claim()
    bench.storage.put_step(job_id, NewStep(name="a", value=b"\x83a\x07"), now=clock.now())
    resume(bench, job_id, clock)
    assert envelope.decode(bench.run().result) == 7


def test_no_step_is_recorded_after_shutdown_gate_closes(bench: Workbench, clock: SimClock) -> None:
    """A job that is being released must not write to storage."""

    def job(ctx: JobContext) -> None:
        ctx.step("before", int)
        assert bench.services.gate.close(1.0)
        ctx.step("after", int)

    row = bench.run_once(job)
    assert (row.state, row.attempt) == ("ready", 0)
    assert [step.name for step in bench.storage.get_steps(row.id)] == ["before"]


def test_a_name_used_twice_in_a_run_freezes_the_job(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx: [ctx.step("a", lambda: 1), ctx.step("a", lambda: 2)])
    assert row.state == "paused"
    assert "used the step name 'a' twice" in row.errors[0]["error"]


def test_events_are_numbered(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx: [ctx.emit({"at": 1}), ctx.emit("two")])
    assert envelope.decode(row.result) == [1, 2]
    assert [event.payload for event in bench.storage.list_events(row.id)] == [{"at": 1}, "two"]
