"""A timeout that decides a race has the same outcome in every run, or is rejected."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync

from django_belay import current_async_context, step

pytestmark = pytest.mark.merge

anyio = pytest.importorskip("anyio")


@step(ignore_args=["gate"])
async def quote(gate=None) -> None:
    if gate:
        await gate.wait()


async def wait(task, seconds):
    await asyncio.wait([task], timeout=seconds)


async def wait_later(task, seconds):
    await asyncio.sleep(0.01)
    await wait(task, seconds)


async def wait_in_task(task, seconds):
    await asyncio.gather(wait(task, seconds))


async def wait_for(task, seconds):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), seconds)


async def move_on(task, seconds):
    with anyio.move_on_after(seconds) as scope:
        # If the process stalls until the deadline before the block starts, AnyIO sets no timer to record.
        if not (is_late := scope.cancel_called):
            await asyncio.shield(task)
    if is_late:
        await move_on(task, seconds)


@pytest.mark.first_case
@pytest.mark.parametrize("style", ["job", "step", "sync"])
@pytest.mark.parametrize("limit", [wait, wait_later, wait_in_task, wait_for, move_on])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_step_misses_the_same_time_limits_in_every_run(driver, monkeypatch, is_blocked, limit, style):
    seen, call_at = [], asyncio.BaseEventLoop.call_at

    def block_until_due(loop, when, *args, **kwargs):
        if not seen and 0.02 < when - loop.time() <= 0.03:
            time.sleep(0.03)
        return call_at(loop, when, *args, **kwargs)

    if is_blocked:
        monkeypatch.setattr(asyncio.BaseEventLoop, "call_at", block_until_due)

    async def job() -> None:
        await limit(fast := asyncio.create_task(quote()), 60)
        slow = asyncio.create_task(quote(gate := asyncio.Event()))
        for _ in range(2):
            await limit(slow, 0.03)
        is_in_time = slow.done()
        gate.set()
        await limit(slow, 60)
        seen.append((fast.done(), is_in_time, slow.done()))
        await current_async_context().sleep("pause", 1)

    async def in_step():
        await step(job)()

    jobs = {"job": job, "step": in_step, "sync": lambda: async_to_sync(job)()}
    driver.deploy(jobs[style]).finish()
    assert seen == [(True, False, True)] * 2


def test_replay_does_not_wait_for_a_recorded_timeout(driver):
    limits = [3600, 3600, 0.03]

    async def job(ctx):
        slow = asyncio.create_task(quote(gate := asyncio.Event()))
        done, _ = await asyncio.wait([slow], timeout=limits.pop())
        gate.set()
        await slow
        await ctx.sleep("pause", 1)
        return len(done)

    assert driver.deploy(job).finish() == 0
    assert driver.replay().agrees


@pytest.mark.parametrize("wrap", [lambda wait: wait, asyncio.gather])
def test_anyio_deadline_around_a_wait_is_rejected(driver, wrap):
    async def job(ctx):
        with anyio.move_on_after(60):
            await wrap(ctx.wait_signal("paid"))

    row = driver.deploy(job).run()
    assert row.state == "failed"
    assert "ctx.first()" in row.errors[0]["error"]


@pytest.mark.parametrize(("is_handled", "expected"), [(False, ["page"]), (True, "notified")])
def test_retry_runs_a_named_step_that_a_timeout_cancelled_unless_that_was_handled(
    driver, is_handled, expected
):
    async def job(ctx):
        limit, delay = (0.03, 60) if ctx.attempt == 1 or is_handled else (60, 0)
        try:
            async with asyncio.timeout(limit):
                return await asyncio.gather(
                    ctx.step("fetch", asyncio.sleep, delay, "page", ignore_args=["delay"])
                )
        except TimeoutError:
            if not is_handled:
                raise
        result = await ctx.step("notify", str, "notified")
        if ctx.attempt == 1:
            raise ConnectionError
        return result

    assert driver.deploy(job).finish() == expected


def test_timeout_cancels_the_same_concurrent_steps_in_every_run(driver):
    async def job(ctx):
        tasks = [asyncio.create_task(quote(asyncio.Event())) for _ in range(2)]
        with suppress(TimeoutError):
            async with asyncio.timeout(0.03):
                await asyncio.gather(*tasks)
        await wait(last := asyncio.create_task(quote()), 60)
        await ctx.sleep("pause", 1)
        return [task.cancelled() for task in tasks], last.done()

    assert driver.deploy(job).finish() == [[True, True], True]
