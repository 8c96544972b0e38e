"""The ``@step`` decorator in concurrent code."""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from uuid import UUID, uuid4

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_belay import Cost, apatched, current_async_context, current_context, step
from django_belay.engine.durable.step_calls import step_call
from django_belay.records.quotas import Quota
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.usefixtures("simulated_backoffs")

calls = Counter()


@pytest.fixture(autouse=True)
def _reset_calls():
    calls.clear()


@step(ignore_args=["delay"])
async def work(item, delay=0, failures=0) -> str:
    calls[item] += 1
    await asyncio.sleep(delay)
    if calls[item] <= failures:
        raise ConnectionError(item)
    return item


@step
async def new_id() -> UUID:
    return uuid4()


async def pipeline(item, **options):
    return await work(item, **options), await new_id()


def test_tasks_get_their_own_values_in_any_order(driver):
    seen = []

    async def process(number):
        await asyncio.sleep(0.01 * (number == len(seen)))
        return await new_id()

    async def job(ctx):
        seen.append(await asyncio.gather(process(0), process(1)))
        await ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert seen[0] == seen[1]
    assert {"process[1]/new_id#1", "process[2]/new_id#1"} <= set(driver.names)


def test_task_of_a_step_counts_like_any_other(driver):
    async def fetch():
        return await work("b")

    async def run_async():
        return await work("c")

    @step
    async def guard(coroutine) -> str:
        return await coroutine

    async def job(ctx):
        await asyncio.gather(work("a"), guard(fetch()), fetch(), run_async())

    driver.deploy(job).finish()
    assert {"fetch[2]/work#1", "run_async[2]/work#1"} <= set(driver.names)


def test_task_of_a_rate_limited_step_counts_like_any_other(driver):
    async def fetch():
        return await work("b")

    @step(rate="crm")
    async def guard(coroutine) -> str:
        return await coroutine

    async def job():
        await asyncio.gather(guard(fetch()), fetch())

    driver.deploy(job, rates={"crm": (Quota(allowed=9, period_s=1),)}).finish()
    assert "fetch[2]/work#1" in driver.names


def test_uncaught_failure_is_retried_although_other_tasks_continued(driver):
    async def job():
        limit = asyncio.Semaphore(2)

        async def limited(item, **options):
            async with limit:
                return await work(item, **options)

        try:
            return await asyncio.gather(
                limited("a", delay=0.05, failures=3), limited("b", delay=0.1), limited("c")
            )
        finally:
            await asyncio.sleep(0.01)

    assert driver.deploy(job).finish() == ["a", "b", "c"]
    assert calls == {"a": 4, "b": 1, "c": 1}


def test_failure_returned_by_gather_is_replayed(driver):
    async def job(ctx):
        results = await asyncio.gather(pipeline("a", failures=3), work("b"), return_exceptions=True)
        await asyncio.gather(pipeline("c", failures=3))
        return [repr(result) for result in results]

    assert driver.deploy(job).finish() == ["ConnectionError('a')", "'b'"]


def test_suspension_waits_for_other_steps_and_is_not_returned_by_gather(driver):
    retried, seen = step(max_attempts=2)(work.__wrapped__), []

    @step
    async def nap() -> None:
        await current_async_context().sleep("pause", 60)

    async def job():
        seen.append(
            await asyncio.gather(retried("a", failures=1), work("b", 0.05), nap(), return_exceptions=True)
        )

    driver.deploy(job).finish()
    assert (seen, calls, driver.row.errors) == ([["a", "b", None]], {"a": 2, "b": 1}, [])


def test_step_that_the_job_cancelled_does_not_run_again(driver):
    async def job(ctx):
        task = asyncio.create_task(work("card", delay=60))
        while not calls:
            await asyncio.sleep(0.001)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(task, 0.03)
        await work("invoice")
        await ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert calls == {"card": 1, "invoice": 1}
    assert driver.replay().agrees


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (lambda: asyncio.gather(pipeline("a")), lambda: asyncio.gather(pipeline("b"))),
        (lambda: asyncio.gather(pipeline("a")), lambda: pipeline("a")),
        (lambda: pipeline("a"), lambda: asyncio.gather(pipeline("a"))),
    ],
)
def test_changed_tasks_are_a_mismatch(driver, monkeypatch, before, after):
    monkeypatch.setattr(step_call, "TASK_DELAY_S", 0)
    versions = [after, before]

    async def job(ctx):
        await versions.pop()()
        await ctx.sleep("pause", 1)

    driver.deploy(job).run()
    assert "but an earlier run" in driver.run().errors[0]["error"]
    assert calls == {"a": 1}


def test_sync_and_async_steps_can_call_each_other(driver):
    @step
    def outer(item) -> str:
        calls["outer"] += 1
        return async_to_sync(work)(item) + async_to_sync(work)(item)

    async def job(ctx):
        values = [await sync_to_async(outer)(item) for item in "ab"]
        await ctx.sleep("pause", 1)
        return [*values, await apatched("change")]

    assert driver.deploy(job).finish() == ["aa", "bb", True]
    assert calls == {"outer": 2, "a": 2, "b": 2}


def test_job_parks_until_the_earliest_deadline(driver):
    async def job(ctx):
        wait = step(ctx.wait_signal)
        await asyncio.gather(wait("never"), wait("late", 60), wait("soon", 5))

    row = driver.deploy(job).run()
    assert (row.ready_at - row.started_at).total_seconds() == 5


def test_running_steps_are_charged_after_the_budget_is_exceeded(store, one_owner, clock):
    @step(cost=Cost(tokens=10))
    async def paid(delay) -> None:
        await both_started.wait()
        await asyncio.sleep(delay)

    async def job():
        await asyncio.gather(paid(0), paid(0.1))

    both_started = asyncio.Barrier(2)
    row = Workbench(store, clock).run_once(job, budget_tokens=5)
    assert (row.state, row.spent_tokens) == ("failed", 20)


@pytest.mark.parametrize(("is_caught", "count"), [(False, 4), (True, 3)])
def test_concurrent_synchronous_step_is_retried_unless_its_failure_was_caught(driver, is_caught, count):
    @sync_to_async
    @step
    def save(item) -> None:
        calls[item] += 1
        if item != "b" and calls[item] <= 3:
            raise ConnectionError

    async def job():
        await asyncio.gather(save("a"), save("b"), return_exceptions=is_caught)
        await save("c")

    driver.deploy(job).finish()
    assert (calls["a"], calls["c"]) == (count, 4)


def test_job_awaits_a_signal_during_a_concurrent_sleep(driver):
    async def job(ctx):
        async def remind():
            await ctx.sleep("pause", 60)
            return await work("reminder")

        return await asyncio.gather(step(ctx.wait_signal)("reply"), remind())

    driver.deploy(job)
    assert (driver.run().state, calls["reminder"]) == ("awaiting", 0)
    assert (driver.run().state, calls["reminder"]) == ("awaiting", 1)
    driver.signal("reply", "yes")
    assert driver.finish() == ["yes", "reminder"]


def test_synchronous_job_runs_steps_in_threads_and_its_own_loop(driver):
    @step
    def save(item) -> str:
        calls[item] += 1
        return item

    async def both():
        return await asyncio.gather(pipeline("c"), pipeline("d"))

    def job(ctx):
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(copy_context().run, save, item) for item in "ab"]
        values = [future.result() for future in futures] + list(dict(asyncio.run(both())))
        ctx.sleep("pause", 1)
        return values

    assert driver.deploy(job).finish() == list("abcd")
    assert calls == Counter("abcd")


def test_suspension_of_a_synchronous_step_is_not_returned_by_gather(driver):
    seen = []

    async def job():
        nap = sync_to_async(step(current_context().sleep))
        seen.append(await asyncio.gather(nap("pause", 60), nap("pause", 60), return_exceptions=True))

    driver.deploy(job).finish()
    assert (seen, driver.row.errors) == ([[None, None]], [])
