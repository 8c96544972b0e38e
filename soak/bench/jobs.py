"""Jobs for the benchmarks."""

from __future__ import annotations

import threading
import time

from asgiref.sync import sync_to_async
from django.db import connections

from django_belay import Cost, job, step
from soak.bench.models import Counter

_thread = threading.local()


@job(queue="bench")
def noop() -> None:
    """Do nothing, so that only the overhead of a job is measured."""


@job(queue="bench")
def started(ctx, sent_at: float) -> float:
    """Return the seconds from enqueue to start. The sender must be on the same machine."""
    return time.time() - sent_at


@job(queue="bench")
def steps(ctx, count: int) -> None:
    for number in range(count):
        ctx.step(f"s{number}", int)


@step
def double(number: int) -> int:
    return 2 * number


@job(queue="bench")
def decorated_steps(count: int) -> None:
    for number in range(count):
        double(number)


@job(queue="bench")
def child(n: int) -> int:
    return n


@job(queue="bench")
def parent(ctx, count: int) -> int:
    return len(ctx.map_children("fan", child, [{"n": n} for n in range(count)]))


@job(queue="bench")
def paid_child(ctx) -> None:
    ctx.step("pay", int, cost=Cost(tokens=1))


@job(queue="bench")
def paid_parent(ctx, count: int) -> None:
    ctx.map_children("fan", paid_child, [{}] * count)


@job(queue="bench")
def awaits(ctx) -> int:
    return ctx.wait_signal("go")


def _increment(pk: int) -> None:
    counter = Counter.objects.get(pk=pk)
    counter.value += 1
    counter.save()


@job(queue="bench")
def increment(pk: int) -> None:
    _increment(pk)


@job(queue="bench")
async def increment_async(pk: int) -> None:
    await sync_to_async(_increment)(pk)


@job(queue="bench")
def increment_unmanaged(pk: int, max_age: int | None) -> None:
    """Use a copy of the thread's connection, which the worker neither pools nor resets."""
    if not hasattr(_thread, "connection"):
        connections["default"] = _thread.connection = connections["default"].copy()
        _thread.connection.settings_dict["CONN_MAX_AGE"] = max_age
    _increment(pk)
