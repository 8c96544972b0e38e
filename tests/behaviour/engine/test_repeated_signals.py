"""A wait returns a delivery that the job has already received only if it says so."""

import asyncio
from contextlib import suppress

import pytest

from django_belay.contract.actions import Unfreeze


def in_a_loop(ctx):
    return [ctx.wait_signal("payment") for _ in range(3)]


def in_steps(ctx):
    return [ctx.step(name, ctx.wait_signal, "payment") for name in "ab"]


def after_a_sleep(ctx):
    ctx.wait_signal("payment", newer=False)
    ctx.sleep("pause", 5)
    with suppress(Exception):
        ctx.wait_signal("payment")


def in_races(ctx):
    for _ in range(2):
        ctx.first(paid=lambda: ctx.wait_signal("payment"), late=lambda: ctx.sleep("late", 60))


async def in_async_races(ctx):
    for _ in range(2):
        await ctx.first(paid=ctx.wait_signal("payment"), late=ctx.sleep("late", 60))


async def in_tasks(ctx):
    await asyncio.gather(ctx.wait_signal("payment"), ctx.wait_signal("payment"))


@pytest.mark.parametrize("job", [in_a_loop, in_steps, after_a_sleep, in_races, in_async_races, in_tasks])
def test_same_delivery_freezes_the_job(driver, job):
    driver.deploy(job).signal("payment", 100)
    assert "use messages" in driver.run_until_frozen()
    assert "$await:payment:2" not in driver.names


@pytest.mark.parametrize(("newer", "result"), [(True, [100, 200]), (False, [100, 100])])
def test_frozen_job_continues_once_it_says_which_it_means(driver, clock, newer, result):
    driver.deploy(in_a_loop).signal("payment", 100)
    driver.run_until_frozen()
    driver.deploy(lambda ctx: [ctx.wait_signal("payment", newer=newer) for _ in range(2)])
    driver.store.control(Unfreeze(), [driver.id], now=clock.now())
    if newer:
        assert driver.run().state == "awaiting"
        driver.signal("payment", 200)
    assert driver.finish() == result


@pytest.mark.parametrize("is_cleared", [False, True])
def test_equal_payload_that_is_sent_again_is_another_delivery(driver, is_cleared):
    def job(ctx):
        first = ctx.wait_signal("payment")
        if is_cleared:
            ctx.clear_signal("payment")
        ctx.wait_signal("next")
        return [first, ctx.wait_signal("payment")]

    driver.deploy(job).signal("payment", 100)
    driver.run()
    driver.signal("payment", 100)
    driver.signal("next", None)
    assert driver.finish() == [100, 100]


def test_each_scope_has_its_own_deliveries(driver, clock):
    driver.deploy(lambda ctx: [ctx.wait_signal("packed", scope=scope) for scope in "ab"])
    for scope in "ab":
        driver.store.put_signal(scope, "packed", None, now=clock.now())
    assert driver.finish() == [None, None]


@pytest.mark.parametrize("is_async", [False, True])
def test_signal_that_has_lost_a_race_is_still_new(driver, clock, is_async):
    def job(ctx):
        ctx.first(a=lambda: ctx.wait_signal("a"), b=lambda: ctx.wait_signal("b"))
        return ctx.wait_signal("b")

    async def async_job(ctx):
        await ctx.first(a=ctx.wait_signal("a"), b=ctx.wait_signal("b"))
        return await ctx.wait_signal("b")

    driver.deploy(async_job if is_async else job).run()
    for name in "ab":
        clock.advance(1)
        driver.signal(name, name)
    assert driver.finish() == "b"
