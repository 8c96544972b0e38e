"""The eight job kinds of the wire contract's soak test (§10), and one for failovers."""

from __future__ import annotations

import random
import time
from typing import Any

from django.db import connection, transaction

from django_belay import Cost, job
from django_belay.engine.contexts.sync_context import JobContext

from . import changes, features  # noqa: F401 - registers their jobs
from .effects import record_effect

#: Without a job timeout, a query on a half-open connection could block forever.
TIMEOUT_S = 20


class PlannedFailure(Exception):
    """A deliberate failure requested by the job's input."""


@job(kind="Soak.Step", queue="default", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def step(ctx: JobContext, n: int, k: int, f: int) -> int:
    def body(i: int) -> int:
        record_effect(ctx.id, f"s{i}", ctx.attempt)
        time.sleep(random.uniform(0.005, 0.03))
        return n + i

    total = ctx.step("s1", body, 1)
    if ctx.attempt <= f:
        raise PlannedFailure(f"Planned failure {ctx.attempt} of {f}.")
    return total + sum(ctx.step(f"s{i}", body, i) for i in range(2, k + 1))


@job(kind="Soak.Child", queue="children", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def child(ctx: JobContext, v: int) -> int:
    record_effect(ctx.id, "child", ctx.attempt)
    return 2 * v


@job(kind="Soak.Parent", queue="default", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def parent(ctx: JobContext, vs: list[int]) -> list[Any]:
    return sorted(ctx.map_children("fan", child, [{"v": v} for v in vs]))


@job(kind="Soak.FlowStep", queue="flow", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def flow_step(ctx: JobContext) -> None:
    record_effect(ctx.id, str(ctx.job.wf_name), ctx.attempt)


@job(kind="Soak.Awaiter", queue="default", max_attempts=50, backoff=[1.0], timeout=TIMEOUT_S)
def awaiter(ctx: JobContext) -> dict[str, Any]:
    def body() -> int:
        record_effect(ctx.id, "pre", ctx.attempt)
        return 1

    pre = ctx.step("pre", body)
    return {**ctx.wait_signal("go"), "pre": pre}


@job(kind="Soak.Budget", queue="default", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def budget(ctx: JobContext) -> None:
    # The reference's check counts every row of belay_steps, and a step's arguments would be recorded in one.
    def body() -> None:
        record_effect(ctx.id, name, ctx.attempt)

    for number in range(1, 6):
        name = f"b{number}"
        ctx.step(name, body, cost=Cost(usd="0.20"))


@job(kind="Soak.Uni", queue="default", max_attempts=15, backoff=[1.0], timeout=TIMEOUT_S)
def uni(ctx: JobContext) -> None:
    record_effect(ctx.id, "uni", ctx.attempt)


@job(kind="Soak.Cron", queue="default", max_attempts=5, backoff=[1.0], timeout=TIMEOUT_S)
def cron(ctx: JobContext) -> None:
    record_effect(ctx.id, "cron", ctx.attempt)


@job(kind="Soak.Owner", queue="default", max_attempts=15, backoff=[1.0], timeout=3 * TIMEOUT_S)
def owned(ctx: JobContext, owner: str, steps: int) -> str:
    """Put ``owner`` in every step and event. Each event is emitted while holding a pooled connection."""

    def body() -> str:
        time.sleep(0.3)
        return owner

    for number in range(steps):
        value = ctx.step(f"s{number}", body, cost=Cost(tokens=1))
        with transaction.atomic():
            connection.cursor().execute("SELECT pg_sleep(0.05)")
            ctx.emit(value)
    return value
