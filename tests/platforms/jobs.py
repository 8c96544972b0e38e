"""Jobs that hold transactions, to reach the limits of a server or a pooler."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction

from django_belay import Chunk, Cost, approvals, job
from django_belay.exceptions import SignalTimeout, StorageError
from soak.worker.effects import record_effect


@job(kind="Platforms.Idles", queue="default", backoff=[0.1])
def idles(ctx, seconds: float) -> int:
    """Leave a transaction idle during the first attempt."""

    def body() -> int:
        record_effect(ctx.id, "inside", ctx.attempt)
        if ctx.attempt == 1:
            time.sleep(seconds)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        return ctx.attempt

    return ctx.step("transaction", body, atomic=True)


class RollBack(Exception):
    pass


def hold(ctx, name: str) -> None:
    """Take a server connection, and keep it until the test creates the file ``<name>.go``."""
    site = Path(os.environ["BELAY_TEST_SITE"])
    record_effect(ctx.id, name, ctx.attempt)
    with (site / f"{name}.started").open("a") as file:
        file.write(f"{ctx.id}\n")
    while not (site / f"{name}.go").exists():
        time.sleep(0.02)


@job(kind="Platforms.Holds", queue="default")
def holds(ctx) -> None:
    with transaction.atomic():
        hold(ctx, "holds")
        ctx.emit("held")


@job(kind="Platforms.Session", queue="default")
def session(ctx) -> None:
    """Keep a session open, and then need the storage outside and inside a transaction."""
    hold(ctx, "session")
    ctx.emit("outside")
    with transaction.atomic():
        record_effect(ctx.id, "inside", ctx.attempt)
        ctx.emit("inside")


@job(kind="Platforms.Locks", queue="default")
def locks(ctx) -> None:
    with transaction.atomic():
        connection.cursor().execute("SELECT pg_advisory_xact_lock(7)")
        hold(ctx, "locks")
        ctx.emit("locked")
        ctx.step("paid", int, cost=Cost(tokens=1))


@job(kind="Platforms.Child", queue="children")
def child(n: int) -> int:
    return n


def use_context(ctx, commit: bool) -> list[int]:
    """Make every kind of storage call in a transaction. The waits park the job, which rolls it back."""
    ctx.spawn("first", child, {"n": 1})  # A spawn is refused in a transaction.
    ctx.spawn_many("rest", child, [{"n": 2}, {"n": 3}])
    with suppress(RollBack), transaction.atomic():
        connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        record_effect(ctx.id, "row", ctx.attempt)
        ctx.step("outer", ctx.emit, "outer", cost=Cost(tokens=1))
        with suppress(RollBack), transaction.atomic():
            ctx.step("inner", ctx.emit, "inner", cost=Cost(tokens=10))
            raise RollBack
        ctx.step("debit", ctx.debit, 5, resource="units")
        with suppress(SignalTimeout):
            ctx.wait_signal("absent", timeout=0)
        ctx.clear_signal("absent")
        assert not approvals.request("Continue?", timeout=0).approved
        results = ctx.wait_children()
        if not commit:
            raise RollBack
    return results


@job(kind="Platforms.Sync", queue="default")
def sync(ctx, commit: bool) -> list[int]:
    return use_context(ctx, commit)


@job(kind="Platforms.Isolated", queue="default", isolation="process")
def isolated(ctx, commit: bool) -> list[int]:
    return use_context(ctx, commit)


@job(kind="Platforms.Async", queue="default")
async def asynchronous(ctx) -> None:
    @transaction.atomic
    def write() -> None:
        hold(ctx, "async")
        async_to_sync(ctx.emit)("async")

    await sync_to_async(write)()


@job(kind="Platforms.Chatty", queue="default")
async def chatty(ctx) -> None:
    """Emit while another job holds a transaction."""
    site = Path(os.environ["BELAY_TEST_SITE"])
    while not (site / "async.started").exists():
        await asyncio.sleep(0.02)
    with (site / "chatty.started").open("a") as file:
        file.write(f"{ctx.id}\n")
    await ctx.emit("chatty")


@job(kind="Platforms.Chunk", queue="chunks", chunk=Chunk(size=2))
def chunk(ctx, items: list[dict]) -> None:
    with transaction.atomic():
        record_effect(0, "chunk", 1)
        ctx.debit(len(items), resource="units")
        transaction.set_rollback(True)


@job(kind="Platforms.Manual", queue="default")
def manual(ctx) -> None:
    """Emit in transactions that bypass ``atomic()`` or Django's ``execute()``."""
    transaction.set_autocommit(False)
    for end in (transaction.rollback, transaction.commit, connection.close):
        connection.cursor().execute("SELECT 1")
        ctx.emit(end.__name__)
        end()
    with suppress(RollBack), transaction.atomic(), connection.cursor() as cursor:
        with cursor.copy("COPY (SELECT 1) TO STDOUT") as rows:
            list(rows)
        ctx.emit("copy")
        raise RollBack


@job(kind="Platforms.ReadOnly", queue="default")
def read_only(ctx) -> str:
    with suppress(StorageError), transaction.atomic(), connection.cursor().copy("COPY (SELECT 1) TO STDOUT"):
        ctx.emit("during COPY")
    try:
        with transaction.atomic():
            connection.cursor().execute("SET TRANSACTION READ ONLY")
            ctx.emit("read only")
    except StorageError as error:
        return str(error)
    return "emitted"
