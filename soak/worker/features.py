"""Jobs that use django_belay's features beyond the wire contract. ``soak/driver/features.py`` checks them.

An effect whose name starts with "saw" is recorded outside a step, so it shows what each run of a job observed.
"""

from __future__ import annotations

import asyncio
import os
import time
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import uuid4

from asgiref.sync import sync_to_async
from django.db import transaction

from django_belay import client, job, step
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.contexts.async_context import AsyncJobContext
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.exceptions import Cancel

from .effects import record_effect

feature_job = partial(job, queue="features", max_attempts=25, backoff=[1.0], timeout=20)


def note(ctx: JobContext | AsyncJobContext, text: str) -> None:
    record_effect(ctx.id, text, ctx.attempt)


def act(ctx: Any, name: str) -> Any:
    """Record an effect in a step of the same name. An async job must await the result."""
    return ctx.step(name, note, ctx, name)


@feature_job(kind="Soak.Half")
def half(ctx: JobContext, n: int, delay: float = 0) -> Decimal:
    if delay:
        ctx.sleep("delay", delay)
    return Decimal(n) / 2


@feature_job(kind="Soak.Race")
def race(ctx: JobContext, delays: list[float]) -> str:
    winner, _ = ctx.first(
        signal=lambda: (ctx.wait_signal("go"), act(ctx, "after signal")),
        timer=lambda: (act(ctx, "prepare"), ctx.sleep("timer", delays[0]), act(ctx, "after timer")),
        child=lambda: (ctx.call(half, 1, delays[1]), act(ctx, "after child")),
    )
    note(ctx, f"saw {winner}")
    ctx.sleep("outlast", max(delays))  # Run again when the losers could finish too.
    ctx.wait_signal("go", newer=False)
    return winner


@feature_job(kind="Soak.AsyncRace")
async def async_race(ctx: AsyncJobContext, delays: list[float]) -> str:
    async def branch(name: str, wait: Any) -> None:
        await wait()
        await act(ctx, f"after {name}")

    winner, _ = await ctx.first(
        signal=branch("signal", lambda: ctx.wait_signal("go")),
        timer=ctx.sleep("timer", delays[0]),
        child=ctx.call(half, 1, delays[1]),
        step=branch("step", lambda: ctx.step("slow", asyncio.sleep, delays[2])),
    )
    await sync_to_async(note)(ctx, f"saw {winner}")
    await ctx.sleep("outlast", max(delays))
    await ctx.wait_signal("go", newer=False)
    return winner


@feature_job(kind="Soak.Gather")
async def gather(ctx: AsyncJobContext, delays: list[float]) -> str:
    """Return the order in which four waits finished. One of them needs another task to make progress."""
    order = []

    async def track(name: str, wait: Any) -> None:
        await wait
        order.append(name)

    async def remind() -> None:
        await ctx.sleep("reminder", delays[0])
        await ctx.step("remind", lambda: len(client.signal(ctx.id, "answer")))

    await asyncio.gather(
        track("answer", ctx.wait_signal("answer")),
        track("signal", ctx.wait_signal("go")),
        track("reminder", remind()),
        track("child", ctx.call(half, 1, delays[1])),
    )
    await sync_to_async(note)(ctx, f"saw {','.join(order)}")
    await ctx.sleep("replay", 0.5)
    return ",".join(order)


@feature_job(kind="Soak.Chat")
def chat(ctx: JobContext, total: int, received: list[str]) -> list[str]:
    """Reply to each message with its position, and continue as a new job after every third."""
    received = list(received)
    while len(received) < total:
        winner, message = ctx.first(message=ctx.receive, idle=lambda: ctx.sleep("idle", 1))
        if winner == "message":
            ctx.reply(message, len(received))
            received.append(message.payload)
            if len(received) % 3 == 0:
                ctx.continue_as_new(total=total, received=received)
    return received


def send(room: str, total: int, text: str, key: str | None) -> client.Receipt:
    return chat.using(unique=room).send(text, key=key, input={"total": total, "received": []})


@step(max_attempts=300, backoff=[1.0])
def fetch_reply(room: str, total: int, text: str) -> int:
    """Send a message again with the same key, to get the reply to the original."""
    return int(send(room, total, text, key=text).reply(timeout=0.1))


@feature_job(kind="Soak.Sender")
def sender(ctx: JobContext, room: str, total: int, texts: list[str], use_keys: bool) -> dict[str, int]:
    for text in texts:
        send(room, total, text, key=text if use_keys else None)
        ctx.sleep("pause", 0.3)
    return {text: fetch_reply(room, total, text) for text in texts if use_keys}


@feature_job(kind="Soak.Trip")
def trip(ctx: JobContext, items: int) -> None:
    def book(item: int) -> None:
        note(ctx, f"book {item}")
        time.sleep(0.2)

    started = []
    try:
        for item in range(items):
            started.append(item)  # A step that is killed midway may have had its effect.
            ctx.step(f"book {item}", book, item)
            ctx.publish(item + 1)
        ctx.wait_signal("paid")
    except Cancel:
        for item in reversed(started):
            act(ctx, f"undo {item}")
        ctx.step("report", lambda: len(client.signal(ctx.job.parent_id, "undone")))
        raise


@feature_job(kind="Soak.Canceller")
def canceller(ctx: JobContext, when_parked: bool) -> None:
    """Cancel a trip while it books or once it has parked. Keep the soak test waiting for the cleanup."""
    handle = client.get(ctx.spawn("trip", trip, {"items": 2 if when_parked else 20}))
    if handle.state != "cancelled":
        if not (handle.state == "awaiting" if when_parked else handle.published()):
            ctx.snooze(0.5)
        handle.cancel()
    # Faults can delay a cleanup for any time, but a lost one leaves this job unfinished.
    ctx.wait_signal("undone")


@feature_job(kind="Soak.Notice")
def notice(origin: int, number: int) -> list[int]:
    return [origin, number]


@feature_job(kind="Soak.Dispatcher")
def dispatcher(ctx: JobContext, rounds: int) -> str:
    """Publish, enqueue and call in each round. Every call makes the job replay the earlier rounds."""
    handle, total = client.get(ctx.id), Decimal(0)
    act(ctx, "start")  # Without a record, a job that is killed enqueues again, like any plain job.
    for number in range(1, rounds + 1):
        before = handle.published() or 0
        ctx.publish(number)
        note(ctx, f"saw {before} {number} {handle.published() or 0}")
        notice.enqueue(ctx.id, number)
        total += ctx.call(half, number)
    return f"{total:.1f}"


@feature_job(kind="Soak.Atomic")
def atomic(ctx: JobContext, rounds: int) -> None:
    """Write each effect in a transaction. One rolls back on purpose, and the others are open to kills."""
    for number in range(rounds):
        with transaction.atomic():
            act(ctx, f"write {number}")
            time.sleep(0.2)
            if (number, ctx.attempt) == (1, 1):
                raise RuntimeError("Planned rollback.")


class Rounds:
    """The steps of one run. Their effects identify the run and show whether it has waited in place."""

    def __init__(self, ctx: JobContext | AsyncJobContext) -> None:
        self._ctx, self._token = ctx, uuid4().hex

    def record(self, number: int) -> int:
        # Two rounds in one run prove nothing, because a wait can be over before a slow job looks at it.
        job_run = current_job_run.get()
        assert job_run is not None
        note(
            self._ctx,
            f"round {number}: {os.getpid()} {self._token} {'stayed' if job_run.run.in_place_s else 'new'}",
        )
        return number


@step
def is_past(until: float) -> bool:
    return time.time() > until


@feature_job(kind="Soak.Loop", queue="stays", wait_in_place=1)
def loop(ctx: JobContext, total: int, until: float) -> list[str]:
    """Wait and run a step in each round. Every third wait is for a child job, and the others are sleeps.

    The job stops early after ``until``, but only once it has had the chance to wait in place.
    """
    rounds, halves, child = Rounds(ctx), [], half.using(queue="stays")
    for number in range(total):
        if number % 3 == 0:
            if number and is_past(until):
                break
            halves.append(f"{ctx.call(child, number):.1f}")
        else:
            ctx.sleep("pause", 0.3)
        ctx.step(f"round {number}", rounds.record, number)
    return halves


@feature_job(kind="Soak.Conversation", queue="stays", wait_in_place=1)
async def conversation(ctx: AsyncJobContext) -> list[str]:
    """Reply to each message with its position, up to the message "bye"."""
    rounds, received = Rounds(ctx), []
    while "bye" not in received:
        message, number = await ctx.receive(), len(received)
        await ctx.reply(message, await ctx.step(f"round {number}", rounds.record, number))
        received.append(message.payload)
    return received


@step(max_attempts=300, backoff=[1.0])
def ask(room: str, text: str) -> int:
    return int(conversation.using(unique=room).send(text, key=text, input={}).reply(timeout=5))


@feature_job(kind="Soak.Asker", queue="stays")
def asker(ctx: JobContext, room: str, texts: list[str], until: float) -> dict[str, int]:
    """Pause after each reply, so that the recipient has to wait. Skip the remaining texts after ``until``."""
    replies = {}
    for text in texts:
        if is_past(until):
            break
        replies[text] = ask(room, text)
        ctx.sleep("pause", 0.1)
    return {**replies, "bye": ask(room, "bye")}
