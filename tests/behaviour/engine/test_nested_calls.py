"""Waits, sleeps, spawns and steps in loops and inside other steps."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_belay import step

PAST = "2001-01-01T00:00:00Z"


def ask(ctx):
    answer = ctx.wait_signal("approval")
    ctx.clear_signal("approval")
    return answer


def two_approvals(ctx):
    return [ctx.step("manager", ask, ctx), ctx.step("finance", ask, ctx)]


def nested_then_direct(ctx):
    return [ctx.step("manager", ask, ctx), ask(ctx)]


async def async_approvals(ctx):
    return [await ctx.step(name, ctx.wait_signal, "approval", newer=True) for name in ("manager", "finance")]


def newer_approvals(ctx):
    return [ctx.step(name, ctx.wait_signal, "approval", newer=True) for name in ("manager", "finance")]


@pytest.mark.parametrize("job", [two_approvals, async_approvals, nested_then_direct, newer_approvals])
def test_nested_wait_does_not_answer_a_later_wait(driver, job):
    driver.deploy(job).signal("approval", "yes")
    assert driver.run().state == "awaiting"
    assert driver.replay().agrees
    driver.signal("approval", "no")
    assert driver.finish() == ["yes", "no"]
    assert driver.replay().agrees


@pytest.mark.parametrize("job", [two_approvals, async_approvals, nested_then_direct])
def test_nested_wait_recorded_without_links_does_not_answer_a_later_wait(driver, job):
    driver.record(
        {
            "$await:approval:1": {"payload": "yes", "inserted_at": PAST},
            "$clear:approval:1": True,
            "manager": "yes",
            "$await:approval:2:until": {"until": None, "newer_than": None, "attempt": 1},
        }
    )
    driver.deploy(job).signal("approval", "no")
    assert driver.finish() == ["yes", "no"]


def test_unfinished_step_reuses_records_without_links(driver):
    def outer(ctx):
        ctx.sleep("pause", 60)
        return [ctx.step("inner", str, "again"), ctx.wait_signal("go")]

    driver.record({"$sleep:pause": PAST, "inner": "once", "$await:go:1": {"payload": 1, "inserted_at": PAST}})
    start = driver.clock.now()
    assert driver.deploy(lambda ctx: ctx.step("outer", outer, ctx)).finish() == ["once", 1]
    assert driver.clock.now() == start


@pytest.mark.parametrize(("history", "minutes"), [({}, 3), ({"$sleep:pause": PAST, "0": 0, "1": 0}, 1)])
def test_sleep_in_a_loop_sleeps_in_every_remaining_iteration(driver, history, minutes):
    def job(ctx):
        for n in range(3):
            ctx.sleep("pause", 60)
            ctx.step(str(n), int)

    start = driver.clock.now()
    driver.record(history)
    driver.deploy(job).finish()
    assert driver.clock.now() - start == timedelta(minutes=minutes)


@pytest.mark.parametrize("name", [None, "child"])
def test_job_waits_for_a_child_that_a_finished_step_spawned(driver, name):
    def job(ctx):
        ctx.step("start", ctx.spawn, "child", "echo", {"value": 7})
        return ctx.wait_children(name)

    assert driver.deploy(job).finish() == [7]


def test_names_inside_a_step_function_are_local_to_the_call(driver):
    @step
    def convert(ctx, n):
        ctx.spawn("child", "echo", {"value": ctx.step("double", lambda: n * 2)})
        return ctx.wait_children()

    assert driver.deploy(lambda ctx: [convert(ctx, 1), convert(ctx, 2)]).finish() == [[2], [4]]


def test_reuse_of_a_name_from_a_skipped_step_is_a_divergence(driver):
    def job(ctx):
        for name in "ab":
            ctx.step(name, ctx.step, "inner", int)
            ctx.sleep("pause", 1)

    assert "'inner' twice" in driver.deploy(job).run_until_frozen()


def test_clear_keeps_a_signal_sent_after_the_one_that_was_read(driver):
    def job(ctx):
        first = ctx.wait_signal("message")
        ctx.step("handle", driver.signal, "message", "second")
        ctx.sleep("pause", 1)
        return [first, ctx.clear_signal("message"), ctx.wait_signal("message", timeout=0)]

    driver.deploy(job).signal("message", "first")
    assert driver.finish() == ["first", False, "second"]


def test_clear_without_a_new_wait_deletes_an_unread_signal(driver):
    def job(ctx):
        ask(ctx)
        driver.clock.advance(1)
        driver.signal("approval", "too early")
        return ctx.clear_signal("approval")

    driver.deploy(job).signal("approval", "yes")
    assert driver.finish() is True
