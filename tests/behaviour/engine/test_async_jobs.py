"""Async jobs, which run as tasks on a worker process's event loop."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
import weakref
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest

from django_belay.contract import envelope
from django_belay.engine.contexts.async_context import AsyncJobContext
from django_belay.engine.options import QueueOptions
from django_belay.engine.worker import executor, process
from django_belay.exceptions import Timeout
from tests.behaviour.supervised import DEADLINE_S, MakeChild, Supervised, eventually
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store: Any, clock: Any) -> Workbench:
    return Workbench(store, clock)


def result(worker: Supervised, job_id: int) -> Any:
    return envelope.decode(worker.bench.storage.get_job(job_id).result)


def start_and_time_out(worker: Supervised, started: threading.Event) -> None:
    """Start the worker, deferring timeouts until ``started`` is set so that none fires too early."""
    watchdog = worker.process.watchdog
    with mock.patch.object(watchdog, "add") as add:
        worker.start()
        eventually(lambda: started.is_set() and add.called)
    for call in add.call_args_list:
        watchdog.add(*call.args)


def test_jobs_share_a_thread_but_not_context_variables(make_child: MakeChild) -> None:
    variable: contextvars.ContextVar[int] = contextvars.ContextVar("variable", default=0)
    started_ids, threads, seen = [], set(), []

    async def job(ctx: AsyncJobContext) -> None:
        threads.add(threading.get_ident())
        seen.append(variable.get())
        variable.set(ctx.id)
        started_ids.append(ctx.id)
        while len(started_ids) < 30:
            await asyncio.sleep(0.001)

    worker = make_child(job, queues={"default": QueueOptions(limit=30)})
    ids = [worker.add() for _ in range(30)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert (len(threads), set(seen)) == (1, {0})


def test_finished_job_is_freed_without_the_garbage_collector(make_child: MakeChild) -> None:
    tasks = []

    async def job(ctx: AsyncJobContext) -> None:
        tasks.append(weakref.ref(asyncio.current_task()))

    worker = make_child(job)
    worker.add()
    gc.disable()
    try:
        worker.start()
        eventually(lambda: tasks and tasks[0]() is None)
    finally:
        gc.enable()


def test_queue_concurrency_limits_async_jobs(make_child: MakeChild) -> None:
    running = peak = 0
    go = threading.Event()

    async def job() -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        while not go.is_set():
            await asyncio.sleep(0.005)
        running -= 1

    worker = make_child(job, queues={"default": QueueOptions(limit=3)})
    ids = [worker.add() for _ in range(9)]
    worker.start()
    eventually(lambda: running == 3)
    go.set()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))
    assert peak == 3


def test_steps_and_events_are_awaitable(make_child: MakeChild) -> None:
    calls: list[str] = []

    async def fetch(number: int) -> int:
        calls.append("async")
        await asyncio.sleep(0)
        return number

    def compute(number: int) -> int:
        calls.append("sync")
        return number * 2

    async def job(ctx: AsyncJobContext, value: int) -> list[int]:
        first = await ctx.step("first", fetch, value)
        both = await asyncio.gather(ctx.step("a", fetch, 1), ctx.step("b", compute, 2))
        await ctx.emit({"seen": first})
        if ctx.attempt == 1:
            raise ValueError("again")
        return [first, *both]

    worker = make_child(job, {"backoff": [0.0]})
    job_id = worker.add(input={"value": 7})
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert result(worker, job_id) == [7, 1, 4]
    assert sorted(calls) == ["async", "async", "sync"]  # The second attempt replays the steps.
    assert [event.payload for event in worker.bench.storage.list_events(job_id)] == [{"seen": 7}] * 2


def test_unfinished_step_is_cancelled_before_next_run(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``gather()`` leaves its other tasks running when one of them raises."""
    monkeypatch.setattr("django_belay.engine.durable.concurrency.activity.GRACE_S", 0)
    started: list[int] = []
    finished: list[int] = []

    async def slow(ctx: AsyncJobContext, step_started: asyncio.Event) -> None:
        started.append(ctx.attempt)
        step_started.set()
        try:
            await asyncio.sleep(DEADLINE_S)
        finally:
            finished.append(ctx.attempt)

    async def job(ctx: AsyncJobContext) -> list[int]:
        if started:
            return [len(started), len(finished)]
        step_started = asyncio.Event()

        async def other() -> None:
            await step_started.wait()
            raise ValueError("again")

        await asyncio.gather(ctx.step("slow", slow, ctx, step_started), other())
        raise AssertionError("unreachable")

    worker = make_child(job, {"backoff": [0.0]})
    job_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert result(worker, job_id) == [1, 1]


@pytest.mark.parametrize(
    ("action", "expected"), [("cancel", "cancelled"), ("fail", "failed"), ("snooze", "ready")]
)
def test_cancel_fail_and_snooze_bypass_except_exception(
    make_child: MakeChild, action: str, expected: str
) -> None:
    async def job(ctx: AsyncJobContext) -> None:
        try:
            await getattr(ctx, action)(600 if action == "snooze" else "enough")
        except Exception as error:
            raise AssertionError("An interrupt must not be an Exception.") from error

    worker = make_child(job)
    # Choose max attempts so that the AssertionError would lead to a different state.
    job_id = worker.add(max_attempts=1 if action == "snooze" else 2)
    worker.start()
    eventually(lambda: worker.bench.storage.get_job(job_id).started_at and worker.state(job_id) != "running")
    assert worker.state(job_id) == expected


def test_signal_resumes_parked_job(make_child: MakeChild) -> None:
    async def job(ctx: AsyncJobContext) -> Any:
        return await ctx.wait_signal("go")

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(job_id) == "awaiting")
    worker.bench.storage.put_signal(f"job:{job_id}", "go", 5, now=worker.bench.clock.now())
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert result(worker, job_id) == 5


def test_wait_in_task_group_parks_job(make_child: MakeChild) -> None:
    """A task group wraps the interrupt in an exception group."""

    async def job(ctx: AsyncJobContext) -> Any:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(ctx.wait_signal("go"))
        return task.result()

    worker = make_child(job)
    job_id = worker.add(max_attempts=1)
    worker.start()
    eventually(lambda: worker.state(job_id) not in ("ready", "running"))
    assert worker.state(job_id) == "awaiting"
    worker.bench.storage.put_signal(f"job:{job_id}", "go", 5, now=worker.bench.clock.now())
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert result(worker, job_id) == 5


def test_timeout_cancels_task(make_child: MakeChild) -> None:
    seen: list[str] = []
    started = threading.Event()

    async def job() -> None:
        started.set()
        try:
            await asyncio.sleep(DEADLINE_S)
        except Exception:
            seen.append("swallowed")
        finally:
            seen.append("cleaned up")

    worker = make_child(job, {"timeout": 0.05})
    job_id = worker.add(max_attempts=1)
    start_and_time_out(worker, started)
    eventually(lambda: worker.state(job_id) == "failed")
    assert seen == ["cleaned up"]
    [entry] = worker.bench.storage.get_job(job_id).errors
    assert entry["type"] == f"{Timeout.__module__}.Timeout"


def test_lost_lease_cancels_task_without_ack(make_child: MakeChild) -> None:
    async def job() -> None:
        await asyncio.sleep(DEADLINE_S)

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    held = eventually(lambda: [m for m in worker.messages if m["t"] == "held"])[0]
    eventually(lambda: worker.process.executor.active())
    worker.channel.send({"t": "lost", "j": [[job_id, held["r"]]]})
    eventually(lambda: not worker.process.executor.active())
    assert worker.state(job_id) == "running"


def test_shutdown_cancels_task_and_releases_job(make_child: MakeChild) -> None:
    raised: list[type[BaseException]] = []
    started = threading.Event()

    async def job() -> None:
        started.set()
        try:
            await asyncio.sleep(DEADLINE_S)
        except BaseException as error:
            raised.append(type(error))
            raise

    worker = make_child(job)
    job_id = worker.add()
    worker.start()
    assert started.wait(DEADLINE_S)
    worker.stop()
    row = worker.bench.storage.get_job(job_id)
    assert (row.state, row.attempt, row.errors) == ("ready", 0, [])
    assert eventually(lambda: raised) == [asyncio.CancelledError]


@pytest.mark.merge
@mock.patch.object(process, "BLOCKED_WARNING_S", 0.2)
@mock.patch.object(process, "STATUS_S", 0.05)
def test_blocked_event_loop_is_reported(make_child: MakeChild, caplog: pytest.LogCaptureFixture) -> None:
    go = threading.Event()

    async def job() -> None:
        blocks(go)

    worker = make_child(job, shutdown_grace_s=0.1)
    job_id = worker.add()
    worker.start()
    eventually(lambda: any(m.get("blocked") for m in worker.messages if m["t"] == "status"))
    eventually(lambda: "is blocking the event loop" in caplog.text)
    assert "blocks(go)" in caplog.text
    go.set()
    eventually(lambda: worker.state(job_id) == "succeeded")


def test_briefly_busy_event_loop_is_not_reported(
    make_child: MakeChild, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a process with no shutdown grace period would be replaced repeatedly."""
    worker = make_child(lambda: None, shutdown_grace_s=0.0)
    monkeypatch.setattr(worker.process.executor.event_loop, "blocked_s", lambda: 0.1)
    worker.start()
    status = eventually(lambda: [message for message in worker.messages if message["t"] == "status"])[0]
    assert not status["blocked"]


def blocks(go: threading.Event) -> None:
    assert go.wait(DEADLINE_S)


@pytest.mark.merge
@mock.patch.object(executor, "BLOCKED_S", 0.1)
@mock.patch.object(process, "CLEANUP_S", 0.1)
def test_other_jobs_on_blocked_event_loop_are_released(make_child: MakeChild) -> None:
    """Only the job that blocks the loop times out and consumes an attempt."""
    go, started, other_started = threading.Event(), threading.Event(), asyncio.Event()

    async def job() -> None:
        await other_started.wait()
        started.set()
        blocks(go)

    async def sleeper() -> None:
        other_started.set()
        await asyncio.sleep(DEADLINE_S)

    worker = make_child(job, {"timeout": 0.05, "backoff": [600]}, shutdown_grace_s=0.2)
    worker.bench.define(sleeper, "sleeper")
    other, blocking = worker.add(kind="sleeper"), worker.add()
    start_and_time_out(worker, started)
    try:
        eventually(lambda: worker.process.executor.is_stalled() and worker.state(blocking) == "ready")
        worker.stop()
        rows = map(worker.bench.storage.get_job, (other, blocking))
        assert [(row.state, row.attempt) for row in rows] == [("ready", 0), ("ready", 1)]
    finally:
        go.set()


def test_sync_middleware_wraps_async_job_that_times_out(make_child: MakeChild) -> None:
    seen: list[str] = []
    started = threading.Event()

    def handler(context: Any, call_next: Any) -> Any:
        try:
            return call_next(context)
        finally:
            seen.append("after")

    async def job() -> None:
        started.set()
        try:
            await asyncio.sleep(2 * DEADLINE_S)
        finally:
            seen.append("job")

    worker = make_child(job, {"timeout": 0.05}, middleware=(handler, handler))
    job_id = worker.add(max_attempts=1)
    start_and_time_out(worker, started)
    eventually(lambda: worker.state(job_id) == "failed")
    assert seen == ["job", "after", "after"]
    assert worker.bench.storage.get_job(job_id).errors[0]["type"].endswith("Timeout")


def test_middleware_gets_an_awaitable(make_child: MakeChild) -> None:
    seen: list[str] = []

    def handler(context: Any, call_next: Any) -> Any:
        async def around() -> Any:
            seen.append("before")
            value = await call_next(context)
            seen.append("after")
            return value

        return around()

    async def job() -> str:
        seen.append("job")
        return "done"

    worker = make_child(job, middleware=(handler,))
    job_id = worker.add()
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert (seen, result(worker, job_id)) == (["before", "job", "after"], "done")


def test_async_job_runs_without_shared_event_loop(bench: Workbench) -> None:
    threads: set[int] = set()

    async def job(ctx: AsyncJobContext) -> int:
        return await ctx.step("one", lambda: threads.add(threading.get_ident()) or 1)

    row = bench.run_once(job)
    assert (row.state, envelope.decode(row.result)) == ("succeeded", 1)
    assert threads == {threading.get_ident()}


def test_timed_out_step_can_be_retried_in_same_run(store: Any, clock: Any) -> None:
    tries: list[int] = []
    started = asyncio.Event()

    async def fetch() -> int:
        tries.append(1)
        started.set()
        await asyncio.sleep(DEADLINE_S if len(tries) == 1 else 0)
        return len(tries)

    async def job(ctx: AsyncJobContext) -> int:
        first_try = asyncio.ensure_future(ctx.step("fetch", fetch))
        await started.wait()
        try:
            return await asyncio.wait_for(first_try, 0.001)
        except TimeoutError:
            return await ctx.step("fetch", fetch)

    row = Workbench(store, clock).run_once(job)
    assert (row.state, row.result) == ("succeeded", b"2")


def test_stopping_event_loop_does_not_affect_other_jobs(make_child: MakeChild) -> None:
    async def job() -> None:
        asyncio.get_running_loop().stop()

    worker = make_child(job)
    ids = [worker.add() for _ in range(3)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == "succeeded" for job_id in ids))


def test_event_loop_survives_system_exit_in_task(make_child: MakeChild) -> None:
    """A management command may raise SystemExit, which asyncio propagates out of the event loop."""

    async def exits() -> None:
        raise SystemExit(2)

    async def job(ctx: AsyncJobContext, value: int) -> int:
        if value:
            await asyncio.gather(exits())
        return 1

    worker = make_child(job)
    exiting = worker.add(input={"value": 1}, max_attempts=1)
    worker.start()
    eventually(lambda: worker.state(exiting) == "failed")
    after = worker.add(input={"value": 0})
    eventually(lambda: worker.state(after) == "succeeded")
    assert worker.bench.storage.get_job(exiting).errors[0]["type"] == "SystemExit"


@pytest.mark.parametrize("where", ["body", "cost"])
def test_stop_iteration_in_step_fails_job(make_child: MakeChild, where: str) -> None:
    """An asyncio future cannot hold StopIteration, so the job could hang."""

    def find(value: Any = None) -> Any:
        return next(iter(()))

    async def job(ctx: AsyncJobContext) -> None:
        if where == "body":
            await ctx.step("find", find)
        else:
            await ctx.step("find", lambda: 1, cost=find)

    worker = make_child(job)
    job_id = worker.add(max_attempts=1)
    worker.start()
    eventually(lambda: worker.state(job_id) == "failed")


def test_unobserved_job_needs_no_blocking_thread(make_child: MakeChild) -> None:
    async def job() -> int:
        return 7

    after_job = mock.Mock()  # Called after every use of a blocking thread.
    worker = make_child(job, hooks={"after_job": after_job})
    # A job that is claimed in the millisecond in which it became due reads its history, as a resumed job does.
    job_id = worker.add(ready_at=worker.bench.clock.now() - timedelta(seconds=1))
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")
    assert (result(worker, job_id), after_job.call_count) == (7, 0)


def test_signal_receivers_run_outside_the_event_loop(make_child: MakeChild) -> None:
    threads = []

    def record(*_: Any) -> None:
        threads.append(threading.current_thread().name)

    async def job() -> None:
        record()

    wanted = {"wants_start": lambda: True, "wants_outcome": lambda kind: True}
    worker = make_child(job, hooks={"job_started": record, "job_finished": record, **wanted})
    worker.add()
    worker.start()
    eventually(lambda: len(threads) == 3)
    assert [name == "belay-event-loop" for name in threads] == [False, True, False]
