"""Steps that a job calls in the threads of a ``ThreadPoolExecutor``."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from django_belay import Cost, current_step, step
from django_belay.records.reserved import HEADER_MARKER, NOW
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.usefixtures("simulated_backoffs")


@pytest.mark.parametrize("style", ["map", "run_in_executor"])
def test_equal_calls_are_each_recorded_and_charged(driver, style):
    numbers, seen = itertools.count(), []

    @step(cost=Cost(tokens=1))
    def draw(size: int) -> int:
        return next(numbers)

    def sync(ctx):
        with ThreadPoolExecutor(3) as pool:
            seen.append(list(pool.map(draw, [1] * 6)))
        ctx.sleep("pause", 1)

    async def asynchronous(ctx):
        loop = asyncio.get_running_loop()
        seen.append(await asyncio.gather(*(loop.run_in_executor(None, draw, 1) for _ in range(6))))
        await ctx.sleep("pause", 1)

    driver.deploy(sync if style == "map" else asynchronous).finish()
    assert (sorted(seen[0]), seen[1], driver.row.spent_tokens) == (list(range(6)), seen[0], 6)


@pytest.mark.parametrize("reads_results", [True, False])
def test_budget_stop_reaches_the_job(store, one_owner, clock, reads_results):
    calls = []
    resize = step(name="resize", cost=Cost(tokens=1))(lambda number: calls.append(number))

    def job():
        with ThreadPoolExecutor(1) as pool:
            results = pool.map(resize, range(8))
            if reads_results:
                list(results)

    row = Workbench(store, clock).run_once(job, budget_tokens=2)
    assert (row.errors[0]["error"], calls) == ("budget_exceeded", [0, 1, 2])


def test_retry_repeats_only_the_call_that_failed(driver):
    calls = []

    @step(max_attempts=1)
    def double(number: int) -> int:
        calls.append(number)
        if calls == [0]:
            raise ConnectionError
        return 2 * number

    def job():
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(lambda n: double(double(n)), number) for number in (0, 1, 3)]
        return [future.result() for future in futures]

    assert (driver.deploy(job).finish(), calls) == ([0, 4, 12], [0, 1, 2, 3, 6, 0, 0])


def test_failure_that_the_job_moves_past_is_recorded(driver):
    calls = []

    @step
    def charge() -> None:
        calls.append("charge")
        raise ConnectionError

    def job(ctx):
        with ThreadPoolExecutor(1) as pool:
            error = pool.submit(charge).exception()
        ctx.sleep("pause", 1)
        return type(error).__name__

    assert (driver.deploy(job).finish(), calls) == ("ConnectionError", ["charge"] * 3)


def test_replay_does_not_run_the_steps_of_a_pool(driver):
    calls = []
    note = step(name="note")(lambda number: calls.append(number) or number)

    def job():
        with ThreadPoolExecutor(1) as pool:
            return list(pool.map(note, range(2)))

    assert driver.deploy(job).finish() == driver.replay().value == calls == [0, 1]


def test_step_in_a_pool_has_its_own_attempts(driver):
    @step(max_attempts=2, backoff=[1])
    def fetch(number: int) -> float:
        return number / (current_step().attempt - 1)

    def job():
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(fetch, range(3)))

    assert (driver.deploy(job).finish(), driver.row.attempt) == ([0, 1, 2], 1)


def test_shared_pool_serves_each_job_and_other_callers(store, one_owner, clock):
    paid, bench = step(name="paid", cost=Cost(tokens=1))(lambda: current_step().name), Workbench(store, clock)
    with ThreadPoolExecutor(1) as pool:
        first = bench.run_once(lambda: pool.submit(paid).result())
        bench.add()
        assert (first.spent_tokens, bench.run().spent_tokens, pool.submit(paid).result()) == (1, 1, "paid")


def test_job_resumes_whose_earlier_runs_did_not_record_its_pool(driver):
    one, two = step(name="one")(lambda: 1), step(name="two")(lambda: 2)

    def build(context):
        def job(ctx):
            with ThreadPoolExecutor(1) as pool:
                total = context().run(pool.submit, one).result() + two()
            ctx.sleep("pause", 1)
            return total

        return job

    driver.deploy(build(contextvars.Context)).run()
    assert (driver.deploy(build(contextvars.copy_context)).finish(), driver.row.errors) == (3, [])


@pytest.mark.parametrize("method", ["now", "first"])
def test_numbered_calls_keep_their_results_if_threads_swap_places(driver, clock, method):
    seen = []

    def job(ctx):
        first, has_called = len(seen) % 2, threading.Event()

        def call(number):
            assert number == first or has_called.wait(10)
            clock.advance(timedelta(seconds=1))
            result = ctx.now() if method == "now" else ctx.first(**{f"branch{number}": lambda: number})
            has_called.set()
            return result

        with ThreadPoolExecutor(2) as pool:
            seen.append(list(pool.map(call, range(2))))
        ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert (seen[1:], driver.row.errors) == (seen[:1], [])


def test_job_resumes_whose_pool_shared_the_numbering_of_version_1(driver):
    def job(ctx):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(ctx.now).result().year

    time = {"time": "2001-01-01T00:00:00Z", "location": []}
    driver.record({f"{NOW}now-0#1": {HEADER_MARKER: {}, "value": time}})
    driver.deploy(lambda ctx: ctx.snooze(1)).run()
    assert driver.deploy(job).finish() == 2001


def test_skipped_step_of_a_pool_is_a_divergence_if_no_thread_waits(driver):
    def job(ctx):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(int if driver.names else step(name="resize")(lambda: 1)).result()
        ctx.sleep("first", 1)
        ctx.sleep("second", 1)

    driver.deploy(job).run()
    assert "resize" in driver.run_until_frozen()


@pytest.mark.parametrize("naps_in_pool", [True, False])
def test_sleep_in_one_thread_may_keep_another_from_its_recorded_step(driver, naps_in_pool):
    resize, runs = step(name="resize")(lambda: 1), itertools.count()

    def job(ctx):
        is_first, has_stopped = next(runs) == 0, threading.Event()

        def work():
            assert is_first or has_stopped.wait(10)
            resize()

        def nap():
            try:
                if is_first:
                    worker.result()
                ctx.sleep("first", 1)
                ctx.sleep("second", 1)
            finally:
                has_stopped.set()

        with ThreadPoolExecutor(2) as pool:
            worker = pool.submit(work)
            pool.submit(nap).result() if naps_in_pool else nap()

    driver.deploy(job).finish()
    assert driver.row.errors == []


def test_async_sleep_may_keep_a_pool_thread_from_its_recorded_step(driver):
    resize, runs = step(name="resize")(lambda: 1), itertools.count()

    async def job(ctx):
        is_first, has_stopped = next(runs) == 0, threading.Event()

        def work():
            assert is_first or has_stopped.wait(10)
            resize()

        worker = asyncio.get_running_loop().run_in_executor(None, work)
        try:
            if is_first:
                await worker
            await ctx.sleep("first", 1)
            await ctx.sleep("second", 1)
        finally:
            has_stopped.set()
        await worker

    driver.deploy(job).finish()
    assert driver.row.errors == []
