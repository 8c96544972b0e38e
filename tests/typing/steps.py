"""Step functions and calls of child jobs as a user writes them; checked by mypy and pyright, not run."""

# mypy: warn-unused-ignores
# pyright: reportUnnecessaryTypeIgnoreComment=error

from __future__ import annotations

import asyncio
from decimal import Decimal
from typing import assert_type

from django_belay import AsyncJobContext, Cost, JobContext, job, step


@step
def price(order_id: int) -> Decimal:
    return Decimal(order_id)


class Translator:
    @step(cost=lambda text: Cost(tokens=len(text)), max_attempts=3, backoff=[1, 5], retry_on=OSError)
    async def translate(self, text: str) -> str:
        return text


async def use() -> None:
    assert_type(price(1), Decimal)
    assert_type(await asyncio.create_task(Translator().translate("a")), str)
    price("one")  # type: ignore[arg-type]
    await Translator().translate()  # type: ignore[call-arg]
    step(retries=3)  # type: ignore[call-overload]


@job
def quote(ctx: JobContext, order_id: int) -> Decimal:
    return Decimal(order_id)


@job(queue="slow")
async def describe(order_id: int) -> str:
    return str(order_id)


def calls(ctx: JobContext) -> None:
    assert_type(ctx.call(quote, 1), Decimal)
    assert_type(ctx.call(describe.using(priority=1), order_id=1), str)
    ctx.call(quote, "one")  # type: ignore[call-overload]


async def async_calls(ctx: AsyncJobContext) -> None:
    assert_type(await ctx.call(quote, 1), Decimal)
    assert_type(await ctx.call(describe, 1), str)
