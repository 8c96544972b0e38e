"""Isolated, async and chunk jobs for tests with real workers."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group

from django_belay import Chunk, Cost, Isolation, job
from tests.app.worker_jobs import await_file, note

MIB = 1024 * 1024


@job(queue="work", isolation="process", backoff=[0.1])
def runs_isolated(ctx, name: str) -> dict[str, int]:
    """Record a step, emit an event and use the ORM."""
    parent = ctx.step("parent", os.getppid)
    ctx.emit({"from": os.getpid()})
    note(name, f"{os.getpid()}:{threading.active_count()}")
    return {"pid": os.getpid(), "parent": parent, "groups": Group.objects.count()}


@job(queue="work", isolation="process", backoff=[0.1], max_attempts=2)
def crashes_isolated(ctx, name: str, how: str) -> str:
    """Kill or exit the process on the first attempt."""
    note(name, str(os.getpid()))
    if ctx.attempt == 1:
        if how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(3)
    return how


@job(queue="work", isolation="process", backoff=[0.1], max_attempts=2)
def pays_and_crashes(ctx) -> None:
    """Record a step with a cost, then kill the process on the first attempt."""
    ctx.step("pay", int, cost=Cost(usd="0.25"))
    if ctx.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@job(queue="work", isolation="process", timeout=3, max_attempts=1)
def times_out_isolated(ctx, name: str, stubborn: bool) -> None:
    """Exceed the timeout. If ``stubborn`` is true, also ignore interrupts."""
    note(f"{name}.started", str(os.getpid()))
    while True:
        try:
            await_file(f"{name}.never")
        except BaseException:
            note(name, "interrupted")
            if not stubborn:
                raise


@job(queue="work", isolation=Isolation(memory=64 * MIB), max_attempts=1)
def allocates(ctx, mib: int) -> int:
    return len(bytearray(mib * MIB)) // MIB


@job(queue="work", isolation="process", backoff=[0.1])
def holds_isolated(ctx, name: str) -> str:
    """Run until the test calls ``site.release(name)``."""
    note(f"{name}.started", str(os.getpid()))
    await_file(f"{name}.go")
    return name


@job(queue="work", isolation="process", timeout=3, max_attempts=1)
def starts_subprocess(ctx, name: str) -> None:
    """Start a subprocess, then run forever and ignore interrupts."""
    helper = subprocess.Popen(["sleep", "600"])
    note(f"{name}.started", str(helper.pid))
    while True:
        with suppress(BaseException):
            await_file(f"{name}.never")


@job(queue="work", isolation="process", max_attempts=1)
def uses_tokens(ctx, tokens: int) -> bool:
    return ctx.debit(tokens)


@job(queue="work", backoff=[0.1])
async def uses_async_orm(ctx, name: str) -> list[int]:
    """Use the ORM, and check that all of the job's synchronous calls share a thread."""
    await Group.objects.acreate(name=f"{name}-{ctx.id}")
    thread_id = await sync_to_async(threading.get_ident)()
    await asyncio.sleep(0.05)
    assert await sync_to_async(threading.get_ident)() == thread_id
    return [await Group.objects.acount(), os.getpid()]


@dataclass
class Page:
    number: int


@job(queue="chunks", chunk=Chunk(size=10, gather=0.2))
def indexes(ctx, items: list[Page]) -> list[int]:
    """Write down the chunk's size and double each number."""
    note("chunks", str(len(items)))
    return [item.number * 2 for item in items]


@job(queue="work", isolation="process", backoff=[0.1])
def logs_and_dies(ctx) -> None:
    logging.getLogger(__name__).warning("last words")
    if ctx.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
