"""Rescheduling an awaiting job times out one wait, and nothing else ends a wait early."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from django_belay import approvals
from django_belay.contract.actions import Reschedule
from django_belay.exceptions import SignalTimeout

# A cancellation and a retry as the contract describes them (§8.6). Neither clears the await columns.
FOREIGN_RETRY = """
UPDATE belay_jobs SET state = 'cancelled', finished_at = %(now)s WHERE id = %(id)s;
UPDATE belay_jobs
   SET state = 'ready', ready_at = %(now)s, cancel_requested = false, finished_at = NULL, lease_until = NULL,
       leased_by = NULL, max_attempts = GREATEST(max_attempts, attempt + 1)
 WHERE id = %(id)s AND state IN ('failed', 'cancelled')
"""


def wait(ctx, name, timeout=None):
    try:
        return ctx.wait_signal(name, timeout=timeout)
    except SignalTimeout:
        return "timed out"


async def await_signal(ctx, name, timeout=None):
    try:
        return await ctx.wait_signal(name, timeout=timeout)
    except SignalTimeout:
        return "timed out"


def two_waits(ctx):
    return [wait(ctx, "a"), wait(ctx, "b")]


def reschedule(driver, seconds=0):
    now = driver.clock.now()
    assert driver.store.control(Reschedule(ready_at=now + timedelta(seconds=seconds)), [driver.id], now=now)[
        0
    ].done


def reclaim(driver):
    driver.clock.advance(60)
    assert driver.store.reclaim_expired(now=driver.clock.now(), backoff=lambda _: timedelta(seconds=7))


@pytest.fixture
def retry_from_other_sdk(driver, connection):
    def retry():
        for statement in FOREIGN_RETRY.split(";"):
            connection.execute(statement, {"id": driver.id, "now": driver.clock.now()})
        assert driver.row.await_name is not None

    return retry


def test_retry_from_other_sdk_does_not_refuse_approval(driver, retry_from_other_sdk):
    driver.deploy(lambda ctx: approvals.request("Refund?", timeout=3600).timed_out).run()
    retry_from_other_sdk()
    assert driver.run().state == "awaiting"


def test_retry_from_other_sdk_does_not_bring_timeout_forward(driver, retry_from_other_sdk):
    driver.deploy(two_waits).run()
    reschedule(driver, 100)
    retry_from_other_sdk()
    assert driver.run().await_name == "a"


def test_unused_timeout_does_not_end_later_wait(driver, retry_from_other_sdk):
    driver.deploy(two_waits).run()
    reschedule(driver, 100)
    driver.signal("a", 1)
    driver.run()
    driver.clock.advance(200)
    retry_from_other_sdk()
    assert driver.run().await_name == "b"


def test_timeout_survives_crash_before_it_is_recorded(driver):
    driver.deploy(two_waits).run()
    reschedule(driver, 100)
    driver.clock.advance(100)
    driver.bench.claim()
    reclaim(driver)
    assert driver.run().await_name == "b"


def test_crash_after_timeout_does_not_repeat_it(driver):
    driver.deploy(two_waits).run()
    reschedule(driver)
    assert driver.bench.execute() is not None  # Discard the ack to simulate a crash.
    reclaim(driver)
    assert driver.run().await_name == "b"
    driver.signal("b", 2)
    assert driver.finish() == ["timed out", 2]


def test_only_wait_with_earliest_deadline_times_out(driver):
    async def job(ctx):
        return await asyncio.gather(
            await_signal(ctx, "a"), await_signal(ctx, "b", 2000), await_signal(ctx, "c", 1000)
        )

    driver.deploy(job).run()
    reschedule(driver)
    assert driver.run().state == "awaiting"
    driver.signal("a", 1)
    driver.signal("b", 2)
    assert driver.finish() == [1, 2, "timed out"]


def race(ctx):
    return ctx.first(paid=lambda: wait(ctx, "paid"), expired=lambda: ctx.sleep("deadline", 100))


async def async_race(ctx):
    return await ctx.first(paid=await_signal(ctx, "paid"), expired=ctx.sleep("deadline", 100))


@pytest.mark.parametrize("job", [race, async_race])
@pytest.mark.parametrize(("seconds", "winner"), [(10, ["paid", "timed out"]), (200, ["expired", None])])
def test_timer_that_has_passed_wins_over_forced_timeout(driver, job, seconds, winner):
    driver.deploy(job).run()
    reschedule(driver, seconds)
    assert driver.finish() == winner


def test_timer_that_has_passed_uses_up_forced_timeout(driver):
    async def job(ctx):
        return await asyncio.gather(await_signal(ctx, "paid"), ctx.sleep("reminder", 100))

    driver.deploy(job).run()
    reschedule(driver, 200)
    assert driver.run().await_name == "paid"
