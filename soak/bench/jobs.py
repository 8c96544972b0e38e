"""Jobs for the benchmarks."""

from __future__ import annotations

import time

from django.conf import settings

from django_belay import job, step

if "RATES" in settings.BELAY:
    from soak.bench import limited_jobs, snapshot_jobs  # noqa: F401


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
def awaits(ctx) -> int:
    return ctx.wait_signal("go")


MONTH_S = 30 * 86_400


@job(queue="bench")
def sleeps(ctx, n: int = 0) -> None:
    ctx.sleep("month", MONTH_S)


@job(queue="bench")
def awaits_until(ctx) -> int:
    return ctx.wait_signal("go", timeout=MONTH_S)


@job(queue="bench")
def races(ctx) -> None:
    ctx.first(paid=lambda: ctx.wait_signal("paid"), left=lambda: ctx.wait_signal("left"))


@job(queue="bench")
def receives(ctx) -> None:
    ctx.receive()


@job(queue="bench")
def awaits_child(ctx) -> None:
    ctx.call(sleeps)


@job(queue="bench", serial=lambda key: key)
def takes_turns(ctx, key: str) -> None:
    ctx.sleep("month", MONTH_S)
