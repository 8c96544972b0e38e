"""The outcomes of an attempt and their effect on the job (§7)."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Cancel
from django_belay.contract.encryption import decrypt_if_needed, encrypt
from django_belay.contract.money import Budget, Cost
from django_belay.engine.contexts.async_context import AsyncJobContext
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.run import Run
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import LeaseLost
from django_belay.storage.base import Ack, Applied, JobFilter, Stale, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock)


def test_return_value_is_stored_as_result(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx, n: {"n": n, "of": (1, 2)}, input={"n": 7})
    assert (row.state, envelope.decode(row.result)) == ("succeeded", {"n": 7, "of": [1, 2]})


def test_returning_none_stores_no_result(bench: Workbench) -> None:
    row = bench.run_once(lambda: None)
    assert (row.state, row.result) == ("succeeded", None)


def test_an_exception_is_retried_with_the_jobs_backoff(bench: Workbench, clock: SimClock) -> None:
    def fails(ctx: JobContext) -> None:
        raise ValueError(f"attempt {ctx.attempt}")

    bench.define(fails, backoff=[5.0, 60.0])
    bench.add(max_attempts=2)
    row = bench.run()
    assert (row.state, row.ready_at) == ("ready", clock.now() + timedelta(seconds=5))
    clock.advance(5)
    row = bench.run()
    assert (row.state, row.finished_at) == ("failed", clock.now())
    assert [(e["error"], e["attempt"], e["type"]) for e in row.errors] == [
        ("attempt 1", 1, "ValueError"),
        ("attempt 2", 2, "ValueError"),
    ]


def test_unserializable_result_fails_job(bench: Workbench) -> None:
    row = bench.run_once(lambda: object())
    assert row.state == "failed"
    assert "object" in row.errors[0]["error"]


def test_a_job_can_cancel_fail_and_snooze_itself(bench: Workbench, clock: SimClock) -> None:
    def job(ctx: JobContext, action: str) -> None:
        try:
            {"cancel": ctx.cancel, "fail": ctx.fail, "snooze": lambda _: ctx.snooze(90)}[action]("enough")
        except Exception:
            pytest.fail("An interrupt must not be an Exception.")

    bench.define(job)
    bench.add(input={"action": "cancel"})
    row = bench.run()
    assert (row.state, row.errors) == ("cancelled", [{"reason": "enough"}])
    bench.add(input={"action": "fail"})
    row = bench.run()
    assert (row.state, row.errors[0]["error"], row.attempt) == ("failed", "enough", 1)
    bench.add(input={"action": "snooze"})
    row = bench.run()
    assert (row.state, row.ready_at, row.attempt) == ("ready", clock.now() + timedelta(seconds=90), 0)


def test_unknown_kind_is_snoozed_without_consuming_attempt(bench: Workbench, clock: SimClock) -> None:
    """The delay is a tenth of the job's age, between one second and five minutes."""
    bench.add(kind="Elixir.Mailer")
    row = bench.run()
    assert (row.state, row.attempt, row.ready_at) == ("ready", 0, clock.now() + timedelta(seconds=1))
    clock.advance(600)
    assert bench.run().ready_at == clock.now() + timedelta(seconds=60)


def test_cancelled_job_does_not_start(bench: Workbench) -> None:
    ran: list[int] = []
    bench.define(lambda: ran.append(1))
    job_id = bench.add()
    job, now = bench.claim()
    bench.storage.control(Cancel(reason="operator"), [job_id], now=now)
    job.cancel_requested = True  # Simulate a claim made after the request.
    prepared = bench.runner.prepare(job, claimed_at=now)
    assert isinstance(prepared, Ack)
    assert bench.write(prepared) == Applied(job_id, "cancelled")
    assert not ran


def test_a_job_expires_before_its_first_run_only(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda ctx: ctx.snooze(1), expires=60.0)
    bench.add()
    clock.advance(61)
    row = bench.run()
    assert (row.state, row.errors) == ("cancelled", [{"reason": "expired"}])
    bench.add()
    assert bench.run().state == "ready"
    clock.advance(120)
    assert bench.run().state == "ready"


def test_a_job_does_not_expire_while_it_waits_for_its_dependencies(bench: Workbench, clock: SimClock) -> None:
    bench.define(lambda: "late", expires=60.0)
    bench.define(lambda: None, kind="slow")
    bench.add("slow", workflow_id="w", wf_name="a")
    bench.add(workflow_id="w", wf_name="b", wf_deps=("a",), state="held")
    ack = bench.execute()
    assert ack is not None
    clock.advance(3600)
    bench.write(ack)
    assert bench.run().state == "succeeded"


def test_on_failure_job_is_enqueued_with_ack(bench: Workbench) -> None:
    def fails() -> None:
        raise ValueError("broken")

    bench.define(fails, on_failure="after")
    bench.define(lambda job_id, error: [job_id, error], kind="after")
    job_id = bench.add(max_attempts=1)
    assert bench.run().state == "failed"
    row = bench.run()
    assert (row.kind, envelope.decode(row.result)) == ("after", [job_id, "broken"])


def test_on_failure_job_uses_its_own_options(store: Storage, clock: SimClock) -> None:
    keys = (b"k" * 32,)
    bench = Workbench(store, clock, encryption_keys=keys)
    bench.define(lambda: 1 / 0, on_failure="after")
    bench.define(
        lambda job_id: None,
        kind="after",
        budget=Budget(usd=1, tokens=5),
        encrypted=True,
        partition_key=lambda job_id: f"of {job_id}",
        run_after=timedelta(minutes=1),
    )
    job_id = bench.add(max_attempts=1)
    assert bench.run().state == "failed"
    [row] = bench.storage.list_jobs(JobFilter(kind="after"), limit=2)
    assert (row.budget_usd_micros, row.budget_tokens) == (1_000_000, 5)
    assert decrypt_if_needed(row.input, keys) == {"job_id": job_id} != row.input
    assert row.partition_key == f"of {job_id}"
    assert row.ready_at == clock.now() + timedelta(minutes=1)


def test_job_is_retried_if_encryption_key_is_unavailable(store: Storage, clock: SimClock) -> None:
    keys: list[bytes] = []

    def key() -> bytes:
        if not keys:
            raise TimeoutError
        return keys[0]

    bench = Workbench(store, clock, encryption_keys=(key,))
    bench.define(lambda n: n, backoff=[0.0])
    bench.add(input=encrypt(b'{"n": 7}', [b"k" * 32]))
    row = bench.run()
    assert row.state == "ready"
    assert row.errors[-1]["error"].startswith("Could not load the encryption key")
    keys.append(b"k" * 32)
    assert bench.run().state == "succeeded"


def test_job_fails_even_if_it_catches_budget_stop(bench: Workbench) -> None:
    """``gather(return_exceptions=True)`` catches even a BaseException."""

    async def job(ctx: AsyncJobContext) -> str:
        await asyncio.gather(ctx.step("dear", lambda: 1, cost=Cost(usd=2)), return_exceptions=True)
        return "done"

    bench.define(job)
    bench.add(budget_usd_micros=1_000_000)
    row = bench.run()
    assert (row.state, row.errors[0]["error"]) == ("failed", "budget_exceeded")


def test_a_run_that_lost_its_lease_writes_nothing(bench: Workbench) -> None:
    lost: list[int] = []
    bench.hook(lease_lost=lambda job: lost.append(job.id))

    def loses() -> None:
        raise LeaseLost

    bench.define(loses)
    job_id = bench.add()
    assert bench.execute() is None
    assert lost == [job_id]
    assert bench.storage.get_job(job_id).state == "running"


def test_resent_snooze_does_not_affect_next_run(bench: Workbench, clock: SimClock) -> None:
    """A snooze does not consume an attempt, so the attempt number alone cannot fence the ack."""
    bench.define(lambda ctx: ctx.snooze(0))
    bench.add()
    first = bench.execute()
    assert first is not None
    assert bench.write(first) == Applied(first.lease.job_id, "ready")
    second, _ = bench.claim()
    assert second.attempt == first.lease.attempt
    assert bench.write(first) == Stale(first.lease.job_id)  # Resent after a lost response.
    assert bench.storage.get_job(second.id).state == "running"


def test_first_middleware_is_outermost(store: Storage, clock: SimClock) -> None:
    trace: list[str] = []

    def outer(context: JobContext, call_next: Any) -> Any:
        trace.append("outer")
        return call_next(context) + 1

    def inner(context: JobContext, call_next: Any) -> Any:
        trace.append("inner")
        return call_next(context) * 10

    bench = Workbench(store, clock, middleware=(outer, inner))
    row = bench.run_once(lambda: 4)
    assert (envelope.decode(row.result), trace) == (41, ["outer", "inner"])


def test_hooks_surround_a_job_and_see_its_exception(bench: Workbench) -> None:
    seen: list[Any] = []
    bench.hook(
        before_job=lambda: seen.append("before"),
        job_started=lambda context: seen.append(("started", context.attempt)),
        wants_outcome=lambda kind: True,
        job_finished=lambda job, stored, s: seen.append(("finished", sys.exc_info()[0])),
        after_job=lambda: seen.append("after"),
    )

    def fails() -> None:
        raise KeyError("x")

    bench.run_once(fails)
    assert seen == ["before", ("started", 1), "after", ("finished", KeyError), "after"]


def test_hook_exception_is_logged_and_ignored(bench: Workbench, caplog: pytest.LogCaptureFixture) -> None:
    bench.hook(before_job=lambda: 1 / 0)
    assert bench.run_once(lambda: 1).state == "succeeded"
    assert "Ignoring an exception raised by hook" in caplog.text


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), GeneratorExit()])
@pytest.mark.parametrize("name", ["before_job", "job_started", "job_finished", "after_job"])
def test_base_exception_in_hook_is_ignored(
    journal_store: Storage, clock: SimClock, name: str, error: BaseException
) -> None:
    def hook(*_: Any) -> None:
        raise error

    bench = Workbench(journal_store, clock)
    bench.hook(wants_outcome=lambda kind: True, **{name: hook})
    assert bench.run_once(lambda: 1).state == "succeeded"


def test_retried_attempt_logs_one_line(bench: Workbench, caplog: pytest.LogCaptureFixture) -> None:
    def fails() -> None:
        raise TimeoutError("no answer\nfrom the bank")

    bench.run_once(fails)
    [record] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert "(k) failed on attempt 1 of 20 and will be retried at 20" in record.getMessage()
    assert record.getMessage().endswith("Z: TimeoutError: no answer")


def test_ctx_fail_logs_one_line(bench: Workbench, caplog: pytest.LogCaptureFixture) -> None:
    def fails(ctx: Any) -> None:
        ctx.fail("the shop is closed")

    assert bench.run_once(fails).state == "failed"
    [record] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert record.getMessage().endswith(": the shop is closed")
    assert record.exc_info is None


@pytest.mark.parametrize(("max_attempts", "state"), [(2, "ready"), (1, "failed")])
def test_encrypted_job_logs_only_exception_type(
    store: Storage, clock: SimClock, caplog: pytest.LogCaptureFixture, max_attempts: int, state: str
) -> None:
    key = bytes(32)
    bench = Workbench(store, clock, encryption_keys=(key,))

    def fails(secret: str) -> None:
        raise TimeoutError(secret)

    bench.define(fails)
    bench.add(input=encrypt(b'{"secret": "hunter2"}', [key]), max_attempts=max_attempts)
    assert bench.run().state == state
    assert "TimeoutError" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("level", [logging.DEBUG, logging.ERROR])
def test_logging_error_does_not_change_outcome(bench: Workbench, level: int) -> None:

    def broken(_record: logging.LogRecord) -> bool:
        raise AttributeError("request")

    def fails() -> None:
        raise KeyError("the job's own")

    original_level = worker_log.logger.level
    worker_log.logger.addFilter(broken)
    worker_log.setLevel(level)
    try:
        assert bench.run_once(lambda: 1).state == "succeeded"
        bench.define(fails, "fails")
        bench.add("fails", max_attempts=1)
        row = bench.run()
    finally:
        worker_log.logger.removeFilter(broken)
        worker_log.setLevel(original_level)
    assert (row.state, row.errors[0]["type"]) == ("failed", "KeyError")


@pytest.mark.parametrize("base", [Exception, BaseException])
@pytest.mark.parametrize("raised", [KeyError, SystemExit, RecursionError])
def test_unprintable_exception_is_retried(
    bench: Workbench, base: type[BaseException], raised: type[BaseException]
) -> None:
    class UnprintableError(base):  # type: ignore[misc, valid-type]
        def __str__(self) -> str:
            raise raised

        __repr__ = __str__

    def fails() -> None:
        raise UnprintableError

    row = bench.run_once(fails)
    assert row.state == "ready"
    assert row.errors[0]["type"].endswith("UnprintableError")


def test_context_variables_do_not_leak_between_jobs(bench: Workbench) -> None:
    seen: list[str] = []
    variable = ContextVar("variable", default="clean")

    def sets() -> None:
        seen.append(variable.get())
        variable.set("dirty")

    bench.define(sets)
    for _ in range(2):
        bench.add()
        bench.run()
    assert seen == ["clean", "clean"]


def test_log_records_include_job_id(bench: Workbench, caplog: pytest.LogCaptureFixture) -> None:
    def logs(ctx: JobContext) -> None:
        ctx.log.info("hello %s", "you", extra={"mine": 1})

    with caplog.at_level(logging.DEBUG):
        row = bench.run_once(logs)
    job_records = [record for record in caplog.records if str(row.id) in record.message]
    assert f"job {row.id}: hello you" in [record.message for record in job_records]
    assert all(record.__dict__["belay_job_id"] == row.id for record in job_records)
    assert any(record.__dict__.get("mine") == 1 for record in job_records)


def test_async_job_receives_its_input(bench: Workbench) -> None:
    async def job(ctx: AsyncJobContext, n: int) -> int:
        return await ctx.step("a", lambda: n + 1)

    bench.define(job)
    bench.add(input={"n": 1})
    assert envelope.decode(bench.run().result) == 2


def test_missing_argument_fails_attempt(bench: Workbench) -> None:
    row = bench.run_once(lambda ctx, n: n, input={})
    assert row.state == "ready"
    assert "missing n" in row.errors[0]["error"]


def test_first_run_is_detected_with_submillisecond_clock(bench: Workbench, clock: SimClock) -> None:
    """The journal backend stores timestamps in whole milliseconds."""
    bench.define(lambda ctx: ctx.snooze(0))
    bench.add()
    clock.advance(1.000_123)
    prepared = bench.prepare()
    assert isinstance(prepared, Run)
    assert prepared.is_first
    ack = bench.runner.execute(prepared)
    assert ack is not None
    bench.write(ack)
    clock.advance(0.000_877)
    again = bench.prepare()
    assert isinstance(again, Run)
    assert not again.is_first
