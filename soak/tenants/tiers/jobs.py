"""The jobs that ask the provider some questions, one after another. Each question has its own number."""

from __future__ import annotations

from typing import Any

from django.conf import settings

from django_belay import Cost, job, step
from soak.tenants.jobs import arequest_page, request_page
from soak.tenants.tiers.provider import ESTIMATE, PRICE


def price(answer: dict[str, Any]) -> Cost:
    return Cost(usd=PRICE, tokens=answer["tokens"])


if settings.SOAK_OPTIONS.unlimited:
    model_step = step(cost=price)
else:
    model_step = step(
        rate=["api", "plan"], rate_key="tenant", estimate=Cost(usd=PRICE, tokens=ESTIMATE), cost=price
    )
ask, aask = model_step(request_page), model_step(arequest_page)


@job
def research(tenant: int, questions: list[int]) -> None:
    for question in questions:
        ask(tenant, question)


@job
async def aresearch(tenant: int, questions: list[int]) -> None:
    for question in questions:
        await aask(tenant, question)
