"""Jobs that wait in place."""

from __future__ import annotations

import uuid

from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import approvals, client, job, step
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.contexts.sync_context import get_context
from django_belay.exceptions import SignalTimeout


def pause(ctx) -> None:
    ctx.wait_signal("go")


@step
def reads_and_pauses() -> None:
    Group.objects.exists()
    pause(get_context(current_job_run.get()))


def in_transaction(ctx) -> None:
    with transaction.atomic():
        pause(ctx)


def without_autocommit(ctx) -> None:
    transaction.set_autocommit(False)
    Group.objects.exists()
    pause(ctx)


def iterates(ctx) -> None:
    for _ in Group.objects.iterator(chunk_size=1):
        pause(ctx)


#: What a job does up to and including its wait.
CASES = {
    "query": lambda ctx: (Group.objects.exists(), pause(ctx)),
    "client": lambda ctx: (client.get(ctx.id).state, pause(ctx)),
    "steering": lambda ctx: (ctx.steering(), pause(ctx)),
    "query in the waiting step": lambda ctx: reads_and_pauses(),
    "iterator": iterates,
    "transaction": in_transaction,
    "manual transaction": without_autocommit,
    "approval": lambda ctx: approvals.request("Go on?"),
}


@job(queue="work", wait_in_place=600)
def asks_to_stay(ctx, case: str) -> bool:
    """Return whether one run got past the case's wait."""
    token = uuid.uuid4().hex
    before = ctx.step("token", lambda: token)
    CASES[case](ctx)
    return before == token


@job(queue="work", backoff=[0.1], wait_in_place=600)
async def chat(ctx) -> list[int]:
    """Reply to each message with the number so far and this run's identity, until one is ``None``."""
    token, seen = uuid.uuid4().hex, []
    while (message := await ctx.receive()).payload is not None:
        seen.append(await ctx.step(f"turn {len(seen)}", int, message.payload))
        await ctx.reply(message, token)
    return seen


@job(queue="work", wait_in_place=600)
def waits(ctx) -> str:
    try:
        return ctx.wait_signal("go", timeout=3600)
    except SignalTimeout:
        return "timed out"
