"""Debounced and serial jobs, compensations and a deployment. ``soak/driver/changes.py`` checks them."""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime
from functools import partial

from django_belay import Debounce, client, current_context, patched, step
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.exceptions import Fail

from .effects import record_effect
from .features import act, feature_job

#: The release of these jobs. The soak test deploys the second one halfway through.
RELEASE = int(os.environ.get("SOAK_RELEASE", "1"))
keyed_job = partial(feature_job, queue="keyed")


def hold_key(ctx: JobContext, name: str) -> None:
    """Record the start and the end of some work that no other job of the same key may overlap."""
    act(ctx, f"open {name}")
    time.sleep(0.1)
    act(ctx, f"close {name}")


@keyed_job(kind="Soak.Reindex", debounce=Debounce(0.3, max_delay=2))
def reindex(ctx: JobContext, editor: int) -> int:
    version = ctx.step("read", client.get(editor).published)
    hold_key(ctx, str(editor))
    return int(version)


@keyed_job(kind="Soak.Editor")
def editor(ctx: JobContext, pauses: list[float]) -> int:
    """Publish a new version after each pause, and ask twice for it to be indexed."""

    def request() -> None:
        for _ in range(2):
            reindex.enqueue(ctx.id)

    for version, pause in enumerate(pauses, start=1):
        ctx.sleep("pause", pause)
        ctx.publish(version)
        ctx.step(f"request {version}", request)
    return len(pauses)


def by_account(account: str) -> str:
    return account


@keyed_job(kind="Soak.Entry", serial=by_account)
def entry(ctx: JobContext, account: str, poster: int, number: int) -> None:
    """Keep the turn during a sleep."""
    act(ctx, f"open {account} {poster} {number}")
    ctx.sleep("pause", 0.1)
    act(ctx, f"close {account} {poster} {number}")


@keyed_job(kind="Soak.FailedEntry", serial=by_account)
def failed_entry(ctx: JobContext, account: str, poster: int, number: int) -> None:
    """Keep the turn until a compensation has run."""
    ctx.on_abort(record, ctx.id, f"close {account} {poster} {number}")
    act(ctx, f"open {account} {poster} {number}")
    raise Fail("Planned failure.")


@keyed_job(kind="Soak.Poster")
def poster(ctx: JobContext, account: str) -> None:
    act(ctx, "start")  # Without a record, a job that is killed enqueues again, like any plain job.
    for number, kind in enumerate([entry, failed_entry, entry]):
        kind.enqueue(account, ctx.id, number)


@step
def record(job_id: int, name: str) -> int:
    """Record an effect of a job, even from its cleanup job, and return the release that did so."""
    record_effect(job_id, name, current_context().attempt)
    return RELEASE


@step
def report_undone(traveller: int) -> None:
    client.signal(traveller, "undone")


def book_all(ctx: JobContext, items: int) -> None:
    ctx.on_abort(report_undone, ctx.job.parent_id)
    for item in range(items):
        ctx.on_abort(record, ctx.id, f"undo {item}")
        record(ctx.id, f"book {item}")
        time.sleep(0.05)


@feature_job(kind="Soak.Saga")
def saga(ctx: JobContext, items: int) -> None:
    book_all(ctx, items)


@feature_job(kind="Soak.FailedSaga")
def failed_saga(ctx: JobContext, items: int) -> None:
    book_all(ctx, items)
    raise Fail("Planned failure.")


@feature_job(kind="Soak.CancelledSaga")
def cancelled_saga(ctx: JobContext, items: int) -> None:
    book_all(ctx, items)
    ctx.step("ask to be cancelled", lambda: len(client.signal(ctx.job.parent_id, "booked")))
    ctx.wait_signal("paid")


@feature_job(kind="Soak.Traveller")
def traveller(ctx: JobContext, outcome: str, items: int) -> None:
    """Start a saga with the given outcome, and keep the soak test waiting for its compensations."""
    kind = {"succeeded": saga, "failed": failed_saga, "cancelled": cancelled_saga}[outcome]
    handle = client.get(ctx.spawn("saga", kind, {"items": items}))
    if outcome == "cancelled":
        ctx.wait_signal("booked")
        ctx.step("cancel", lambda: str(handle.cancel()))
    if outcome != "succeeded":
        ctx.wait_signal("undone")


if RELEASE > 1:

    @feature_job(kind="Soak.Screening")
    def screening(checkout: int) -> None:
        record(checkout, "screen")


@feature_job(kind="Soak.Checkout")
def checkout(ctx: JobContext, wake_at: list[float]) -> list[int]:
    """Return the releases that reserved, charged and finished. The second one adds a child job of a new kind."""
    reserved_by = record(ctx.id, "reserve")
    ctx.sleep("before", datetime.fromtimestamp(wake_at[0], UTC))
    if RELEASE > 1 and patched("screening"):
        # An old worker that resumes the job fails at this step, and leaves the job to a new one.
        record(ctx.id, "hold")
        ctx.call(screening, ctx.id)
    charged_by = record(ctx.id, "charge")
    ctx.sleep("after", datetime.fromtimestamp(wake_at[1], UTC))
    return [reserved_by, charged_by, RELEASE]
