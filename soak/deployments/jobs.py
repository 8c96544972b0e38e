"""The order job of one release, as a function and as a coroutine."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from http.client import HTTPConnection

from django.conf import settings

from django_belay import AsyncJobContext, JobContext, apatched, current_step, job, patched, step
from soak.deployments.releases import RELEASES, Call, Guard

CALLS = RELEASES[settings.SOAK_RELEASE].calls
REQUEST_TIMEOUT_S = 8
PACKING_S = 5


def send(action: str, order: int) -> None:
    info = current_step()
    body = {"action": action, "order": order, "key": info.idempotency_key, "step": info.name}
    with closing(
        HTTPConnection("127.0.0.1", settings.SOAK_BANK_PORT, timeout=REQUEST_TIMEOUT_S)
    ) as connection:
        connection.request("POST", "/", json.dumps(body))
        connection.getresponse()


@step
def refund(order: int) -> None:
    send("refund", order)


@step(undo=refund, undo_unfinished=True)
def charge(order: int) -> None:
    send("charge", order)


@step(name="charge", undo=refund, undo_unfinished=True)
async def acharge(order: int) -> None:
    await asyncio.to_thread(send, "charge", order)


def work(order: int) -> None:
    """Stand for a step that has no effect on payments."""


async def awork(order: int) -> None:
    """The async variant of ``work()``."""


_NAMES = ("audit", "quote", "reserve", "screen", "ship", "thank")
STEPS = {"charge": charge} | {name: step(name=name)(work) for name in _NAMES}
ASYNC_STEPS = {"charge": acharge} | {name: step(name=name)(awork) for name in _NAMES}


@job(max_attempts=10)
def buy(ctx: JobContext, order: int) -> None:
    for call in CALLS:
        name: Call | None = call
        while isinstance(name, Guard):
            name = name.new if patched(name.name) else name.old
        if name == "sleep":
            ctx.sleep("packing", PACKING_S)
        elif name:
            STEPS[name](order)


@job(max_attempts=10)
async def abuy(ctx: AsyncJobContext, order: int) -> None:
    for call in CALLS:
        name: Call | None = call
        while isinstance(name, Guard):
            name = name.new if await apatched(name.name) else name.old
        if name == "sleep":
            await ctx.sleep("packing", PACKING_S)
        elif name:
            await ASYNC_STEPS[name](order)
