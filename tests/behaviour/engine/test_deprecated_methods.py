"""The methods of ``ctx`` that remain for released programs."""

import asyncio
from contextlib import suppress

import pytest

from django_belay import Cost
from django_belay.exceptions import BudgetStop
from tests.behaviour.workbench import Workbench


def test_check_budget_raises_a_caught_stop_again(store, clock):
    reached = []

    def job(ctx):
        for name in "ab":
            with suppress(BudgetStop):
                ctx.step(name, int, cost=Cost(tokens=4))
            ctx.check_budget()
            reached.append(name)

    bench = Workbench(store, clock)
    bench.define(job)
    bench.add(budget_tokens=5)
    with pytest.deprecated_call(match="check_budget"):
        bench.run()
    assert reached == ["a"]


def test_park_again_returns_nothing_once_the_children_have_finished(driver):
    def job(ctx):
        return [ctx.map_children("parts", "echo", [{"value": 1}]), ctx.park_again()]

    with pytest.deprecated_call(match="park_again"):
        assert driver.deploy(job).finish() == [[1], None]


def test_end_steps_cancels_unfinished_steps(driver):
    async def job(ctx):
        started = asyncio.Event()

        async def hang():
            started.set()
            await asyncio.Event().wait()

        task = asyncio.ensure_future(ctx.step("hang", hang))
        await started.wait()
        await ctx.end_steps()
        return task.cancelled()

    with pytest.deprecated_call(match="end_steps"):
        assert driver.deploy(job).finish() is True
