"""``@step(timeout=...)``."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async

from django_belay import current_async_context, current_context, current_step, step
from django_belay.engine.interruptible import Resource
from django_belay.engine.run import active_run
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import ConfigurationError, Fail, StepTimeout, Timeout

pytestmark = [pytest.mark.usefixtures("simulated_backoffs"), pytest.mark.merge]


def hang():
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        with suppress(Exception):  # A library's own retry loop must not hide the timeout.
            time.sleep(0.005)


@pytest.fixture
def start_timeout(monkeypatch):
    """A function that starts a synchronous step's timeout, which is deferred so that it cannot fire too early."""
    add, deferred = Watchdog.add, []
    monkeypatch.setattr(Watchdog, "add", lambda *args: deferred.append(args))
    return lambda: add(*deferred.pop())


@pytest.mark.parametrize("style", ["sync", "async", "sync in async"])
def test_timeout_is_retried_then_caught_and_recorded(driver, start_timeout, style):
    attempts = []
    options = {"timeout": 0.05, "max_attempts": 2, "backoff": [1]}

    @step(**options)
    def fetch() -> None:
        attempts.append(current_step().attempt)
        start_timeout()
        hang()

    @step(**options)
    async def afetch() -> None:
        attempts.append(current_step().attempt)
        await asyncio.sleep(20)

    def sync(ctx):
        try:
            fetch()
        except StepTimeout as error:
            ctx.sleep("pause", 1)
            return str(error)

    async def asynchronous(ctx):
        try:
            await (afetch() if style == "async" else sync_to_async(fetch)())
        except TimeoutError as error:
            await ctx.sleep("pause", 1)
            return str(error)

    result = driver.deploy(sync if style == "sync" else asynchronous).finish()
    assert (result, attempts, driver.row.attempt) == ("The step exceeded its timeout of 0.05 s.", [1, 2], 1)


def test_timeout_of_an_outer_step_is_not_raised_by_an_inner_one(driver):
    @step(timeout=20)
    def inner() -> None:
        hang()

    @step(timeout=0.2, max_attempts=1)
    def outer() -> None:
        with suppress(StepTimeout):
            inner()

    assert "timeout of 0.2 s" in driver.deploy(lambda: outer()).run().errors[0]["error"]


def test_timeout_waits_for_a_storage_call_to_finish(driver, start_timeout, monkeypatch):
    append_event, finished = type(driver.store).append_event, []

    def slow_append(*args, **kwargs):
        start_timeout()
        for _ in range(30):
            time.sleep(0.01)
        finished.append(append_event(*args, **kwargs))

    @step(timeout=0.2, max_attempts=1)
    def report() -> None:
        current_context().emit("first")
        hang()

    monkeypatch.setattr(type(driver.store), "append_event", slow_append)
    assert "timeout of 0.2 s" in driver.deploy(lambda: report()).run().errors[0]["error"]
    assert finished == [1]


def test_late_request_to_stop_a_step_does_not_stop_the_query_that_follows(driver, start_timeout):
    events, is_late, has_continued = [], threading.Event(), threading.Event()

    class Query(Resource):
        def stop(self):
            if threading.current_thread().name == "belay-stop":
                is_late.set()
                has_continued.wait(0.3)
            events.append("stop")

    @step(timeout=0.05, max_attempts=1)
    def query() -> None:
        for timed in active_run().list_timed_steps():
            timed.resources["query"] = Query()
        try:
            start_timeout()
            hang()
        finally:
            is_late.wait(10)

    def job():
        with suppress(StepTimeout):
            query()
        events.append("continue")
        has_continued.set()
        for thread in threading.enumerate():
            if thread.name == "belay-stop":
                thread.join()

    driver.deploy(job).finish()
    assert events[-2:] == ["stop", "continue"]


def test_finished_step_does_not_interrupt_the_job_later(driver):
    def job():
        with suppress(StepTimeout):
            step(name="quick", timeout=0.05)(lambda: None)()
        for _ in range(20):
            time.sleep(0.01)
        return "done"

    assert (driver.deploy(job).finish(), driver.row.errors) == ("done", [])


def test_timeout_error_of_the_function_is_unchanged(driver):
    @step(timeout=20)
    async def fetch() -> None:
        raise TimeoutError("from the client")

    async def job():
        await fetch()

    assert driver.deploy(job).run().errors[0]["error"] == "from the client"


@pytest.mark.parametrize("is_async", [False, True])
def test_parked_time_does_not_count(driver, is_async):
    @step(timeout=20)
    def pause() -> str:
        current_context().sleep("pause", 3600)
        return "rested"

    @step(timeout=20)
    async def apause() -> str:
        await current_async_context().sleep("pause", 3600)
        return "rested"

    async def job():
        return await apause()

    assert (driver.deploy(job if is_async else lambda: pause()).finish(), driver.row.errors) == ("rested", [])


@pytest.mark.release
@pytest.mark.parametrize("is_async", [False, True])
def test_wait_beside_a_running_task_does_not_count(driver, is_async):
    @step(timeout=2)
    def wait() -> str:
        return current_context().wait_signal("go")

    @step(timeout=2)
    async def await_signal() -> str:
        return await current_async_context().wait_signal("go")

    @step
    async def work() -> None:
        await asyncio.sleep(2.3)
        await asyncio.to_thread(driver.signal, "go", "received")

    async def job():
        return await asyncio.gather(work(), await_signal() if is_async else sync_to_async(wait)())

    assert (driver.deploy(job).finish(), driver.row.errors) == ([None, "received"], [])


@pytest.mark.parametrize("timeout", [0, -1, "soon"])
def test_invalid_timeout_is_rejected(timeout):
    with pytest.raises(ConfigurationError, match="timeout"):
        step(timeout=timeout)(hang)


def test_steps_in_finally_run_after_the_timeout_of_a_synchronous_step(driver, start_timeout, monkeypatch):
    monkeypatch.setattr("django_belay.engine.worker.timeouts.RESEND_S", 0.1)
    released = []

    @step
    def release(name: str) -> None:
        for _ in range(30):  # The timeout is not sent again.
            time.sleep(0.005)
        released.append(name)

    @step(timeout=0.05)
    def render() -> None:
        try:
            start_timeout()
            hang()
        finally:
            release("machine")
            release("disk")

    def job(ctx):
        try:
            render()
        except StepTimeout:
            ctx.sleep("pause", 1)
            return "timed out"

    assert (driver.deploy(job).finish(), released) == ("timed out", ["machine", "disk"])


@pytest.mark.parametrize("fails", [False, True])
def test_step_that_handles_its_timeout_has_stopped_everything_when_it_ends(driver, start_timeout, fails):
    """A slow resource must not keep the other from being stopped, or the step would never leave its query."""
    events, seen, is_cancelled = [], [], threading.Event()

    class Program(Resource):
        def stop(self):
            events.append(is_cancelled.wait(5))
            time.sleep(0.1)
            events.append("killed")

    class Query(Resource):
        def stop(self):
            is_cancelled.set()

    @step(timeout=0.2)
    def convert() -> str:
        for timed in active_run().list_timed_steps():
            timed.resources.update(program=Program(), query=Query())
        with suppress(Timeout):
            start_timeout()
            hang()
        is_cancelled.wait(10)
        if fails:
            raise Fail("too slow")
        return "partial"

    def job():
        try:
            convert()
        finally:
            seen.extend(events)

    assert driver.deploy(job).run().state == ("failed" if fails else "succeeded")
    assert (seen[:1], seen[-1:]) == ([True], ["killed"])
