"""An error in a cost function never repeats the paid call."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest

from django_belay import Cost, current_context, step
from django_belay.contract.actions import Retry


@dataclass
class Reply:
    tokens: int


def build_job(style, cost, calls):
    """Return a job that makes two paid calls, and tries to ignore their errors."""

    def ask() -> int:
        calls.append("paid")
        return 7

    async def aask() -> int:
        return ask()

    def sync(ctx):
        for name in "ab":
            with suppress(Exception):
                ctx.step(name, ask, cost=cost) if "ctx" in style else step(cost=cost, max_attempts=3)(ask)()

    async def asynchronous(ctx):
        for name in "ab":
            with suppress(Exception):
                await (ctx.step(name, aask, cost=cost) if "ctx" in style else step(cost=cost)(aask)())

    return asynchronous if "async" in style else sync


def retry(driver, job):
    driver.store.control(Retry(), [driver.id], now=driver.clock.now())
    return driver.deploy(job).run()


@pytest.mark.parametrize("style", ["@step", "ctx.step", "async @step", "async ctx.step"])
@pytest.mark.parametrize("broken", [lambda tokens: tokens["total"], lambda tokens: Decimal(tokens)])
def test_job_fails_and_a_retry_charges_the_recorded_value(driver, style, broken):
    calls = []
    row = driver.deploy(build_job(style, broken, calls)).run()
    assert (row.state, calls) == ("failed", ["paid"])
    assert "The cost of step" in row.errors[0]["error"]
    assert "TypeError" in row.errors[0]["error"]
    assert (retry(driver, build_job(style, broken, calls)).state, calls) == ("failed", ["paid"])
    row = retry(driver, build_job(style, lambda tokens: Cost(tokens=tokens), calls))
    assert (row.state, row.spent_tokens, calls) == ("succeeded", 14, ["paid"] * 2)


def test_late_charge_of_a_nested_step_is_made_once(driver):
    def build(cost):
        @step
        def outer() -> None:
            step(name="inner", cost=cost)(lambda: 7)()
            current_context().sleep("inside", 1)

        def job(ctx):
            outer()
            ctx.sleep("pause", 1)

        return job

    assert driver.deploy(build(lambda tokens: 1 / 0)).run().state == "failed"
    retry(driver, build(lambda tokens: Cost(tokens=tokens)))
    driver.finish()
    assert driver.row.spent_tokens == 7


def test_named_step_is_charged_once_its_cost_function_accepts_the_json_form(driver):
    def build(cost):
        return lambda ctx: ctx.step("ask", Reply, 7, cost=cost)

    assert driver.deploy(build(lambda reply: Cost(tokens=reply.total))).run().state == "failed"
    assert retry(driver, build(lambda reply: Cost(tokens=reply.tokens))).state == "failed"
    row = retry(driver, build(lambda reply: Cost(tokens=reply["tokens"])))
    assert (row.state, row.spent_tokens) == ("succeeded", 7)
