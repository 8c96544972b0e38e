"""A deadline in ``ctx.first()`` counts from that call, wherever its branch is listed."""

from contextlib import suppress

import pytest

from django_belay import approvals, conf, step
from django_belay.exceptions import SignalTimeout
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import done, start

clock = programs.clock
both_orders = pytest.mark.parametrize("order", [1, -1])


@step
def scan():
    conf.clock().advance(100)


def time_out(wait):
    with suppress(SignalTimeout):
        wait(timeout=60)


DEADLINES = {
    "sleep": lambda ctx: ctx.sleep("deadline", 60),
    "signal": lambda ctx: time_out(lambda timeout: ctx.wait_signal("never", timeout)),
    "message": lambda ctx: time_out(ctx.receive),
    "approval": lambda ctx: approvals.request("Go on?", timeout=60),
    "race": lambda ctx: ctx.first(inner=lambda: ctx.sleep("deadline", 60)),
}


def get_winner(handle):
    drain(with_scheduled=True)
    return handle.result(timeout=0)


def race(order, work, late):
    def main(ctx):
        branches = [("work", lambda: work(ctx)), ("late", lambda: late(ctx))]
        return ctx.first(**dict(branches[::order]))[0]

    return get_winner(start(main))


@pytest.mark.first_case
@both_orders
@pytest.mark.parametrize("late", DEADLINES.values(), ids=DEADLINES)
def test_deadline_beats_longer_work(order, late):
    assert race(order, lambda ctx: [scan(), ctx.sleep("extract", 30)], late) == "late"


@both_orders
def test_async_deadline_beats_longer_work(order):
    @step
    async def ascan():
        conf.clock().advance(100)

    async def main(ctx):
        async def work():
            await ascan()
            await ctx.sleep("extract", 30)

        branches = [("work", work()), ("late", ctx.sleep("deadline", 60))]
        return (await ctx.first(**dict(branches[::order])))[0]

    assert get_winner(start(main)) == "late"


def test_deadline_includes_the_runs_that_did_not_reach_it():
    def work(ctx):
        scan()
        if not done:
            done.append("snoozed")
            ctx.snooze(1)
        ctx.sleep("extract", 30)

    assert race(1, work, DEADLINES["sleep"]) == "late"


@both_orders
def test_branch_that_finishes_without_waiting_wins(order):
    assert race(order, lambda ctx: scan(), DEADLINES["sleep"]) == "work"


@pytest.mark.parametrize("first", [lambda ctx: ctx.wait_signal("delivered"), lambda ctx: scan()])
def test_later_sleep_counts_from_its_own_call(clock, first):
    def main(ctx):
        ctx.first(
            kept=lambda: [first(ctx), ctx.sleep("returns", "14d")],
            returned=lambda: ctx.wait_signal("returned"),
        )

    began, handle = clock.now(), start(main)
    clock.advance(100 - (clock.now() - began).total_seconds())
    handle.signal("delivered")
    drain()
    assert (handle.refresh().job.ready_at - clock.now()).total_seconds() == 14 * 86_400
