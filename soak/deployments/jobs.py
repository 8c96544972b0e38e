"""The order job of one release, as a function and as a coroutine."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection

from django.conf import settings

from django_belay import (
    AsyncJobContext,
    JobContext,
    apatched,
    current_async_context,
    current_context,
    current_step,
    job,
    next_call_was,
    patched,
    step,
)
from soak.deployments.releases import RELEASES, Call, Guard, Repair

RELEASE = RELEASES[settings.SOAK_RELEASE]
REQUEST_TIMEOUT_S = 8
#: The signal that the warehouse sends.
PACKED = "packed"
LOADING_S = 0.5
MAX_TRIES = 3


class BankError(Exception):
    pass


def send(action: str, order: int, *, is_patient: bool = False) -> bool:
    """Return whether the bank made the payment, or declined it."""
    info = current_step()
    body = {"action": action, "order": order, "key": info.idempotency_key, "step": info.name}
    timeout = None if is_patient else REQUEST_TIMEOUT_S
    with closing(HTTPConnection("127.0.0.1", settings.SOAK_BANK_PORT, timeout=timeout)) as connection:
        connection.request("POST", "/", json.dumps(body))
        status = connection.getresponse().status
    if status not in (HTTPStatus.OK, HTTPStatus.PAYMENT_REQUIRED):
        raise BankError(status)
    return status == HTTPStatus.OK


def meet_typo(place: str, order: int) -> None:
    if RELEASE.has_typos and place == ("job", "step", "child")[order % 3]:
        raise NameError("name 'oder' is not defined")


@step
def refund(order: int) -> None:
    send("refund", order)


@step(undo=refund, undo_unfinished=True)
def charge(order: int) -> bool:
    # A job with one attempt must still be waiting when its worker is killed, however long the deployment takes.
    return send("charge", order, is_patient=current_context().job.max_attempts == 1)


@step(name="charge", undo=refund, undo_unfinished=True)
async def acharge(order: int) -> bool:
    is_patient = current_async_context().job.max_attempts == 1
    return await asyncio.to_thread(send, "charge", order, is_patient=is_patient)


@step
def ship(order: int) -> None:
    meet_typo("step", order)


@step(name="ship")
async def aship(order: int) -> None:
    meet_typo("step", order)


def work(order: int) -> None:
    """Stand for a step that has no effect on payments."""


async def awork(order: int) -> None:
    """The async variant of ``work()``."""


_NAMES = ("audit", "quote", "reserve", "screen", "thank", "validate")
STEPS = {"charge": charge, "ship": ship} | {name: step(name=name)(work) for name in _NAMES}
ASYNC_STEPS = {"charge": acharge, "ship": aship} | {name: step(name=name)(awork) for name in _NAMES}


@job(max_attempts=3)
def deliver(order: int) -> None:
    meet_typo("child", order)


@job(max_attempts=10)
def buy(ctx: JobContext, order: int) -> None:
    for call in RELEASE.calls:
        name: Call | None = call
        while isinstance(name, Guard):
            name = name.new if patched(name.name) else name.old
        if isinstance(name, Repair):
            name = name.then if next_call_was(STEPS[name.step]) else name.otherwise
        if name == "charge":
            for _ in range(MAX_TRIES):
                if charge(order):
                    break
            else:
                ctx.fail("The card was declined.")
        elif name == "pack":
            ctx.wait_signal(PACKED)
            ctx.sleep("loading", LOADING_S)
        elif name == "deliver":
            meet_typo("job", order)
            ctx.call(deliver, order)
        elif name:
            STEPS[name](order)


@job(max_attempts=10)
async def abuy(ctx: AsyncJobContext, order: int) -> None:
    for call in RELEASE.calls:
        name: Call | None = call
        while isinstance(name, Guard):
            name = name.new if await apatched(name.name) else name.old
        if isinstance(name, Repair):
            name = name.then if next_call_was(ASYNC_STEPS[name.step]) else name.otherwise
        if name == "charge":
            for _ in range(MAX_TRIES):
                if await acharge(order):
                    break
            else:
                await ctx.fail("The card was declined.")
        elif name == "pack":
            await ctx.wait_signal(PACKED)
            await ctx.sleep("loading", LOADING_S)
        elif name == "deliver":
            meet_typo("job", order)
            await ctx.call(deliver, order)
        elif name:
            await ASYNC_STEPS[name](order)
