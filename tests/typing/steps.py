"""Step functions as a user writes them; checked by mypy and pyright, not run."""

# mypy: warn-unused-ignores
# pyright: reportUnnecessaryTypeIgnoreComment=error

from __future__ import annotations

import asyncio
from decimal import Decimal
from typing import assert_type

from django_belay import Cost, step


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
