"""General-purpose jobs for tests."""

from __future__ import annotations

from datetime import datetime, timedelta
from decimal import Decimal
from uuid import UUID

from django_belay import Budget, Unique, job
from tests.app import (  # noqa: F401
    database_jobs,
    debounced_jobs,
    interrupted_jobs,
    isolated_jobs,
    long_jobs,
    message_jobs,
    misbehaving_jobs,
    poison_jobs,
    serial_jobs,
    timeline_jobs,
    waiting_jobs,
    worker_jobs,
)


@job
def echo(ctx, value):
    """Return the argument."""
    return value


@job(queue="mail", max_attempts=5, priority=3)
def send_receipt(ctx, order_id: int, copy: bool = False) -> None:
    """Do nothing, with non-default options."""


@job
def plain(number: int) -> int:
    """Add one, without a ``ctx`` parameter."""
    return number + 1


@job(unique=Unique(lambda order_id, **_: f"receipt:{order_id}"))
def once(ctx, order_id: int, note: str = "") -> None:
    """Do nothing. The job is unique per order."""


@job
def typed(ctx, at: datetime, amount: Decimal, reference: UUID, every: timedelta) -> list[str]:
    """Return the type names of arguments that have no JSON equivalent."""
    return [type(value).__name__ for value in (at, amount, reference, every)]


@job(encrypted=True)
def secret(ctx, token: str) -> int:
    return len(token)


@job(queue="ai", budget=Budget(usd="0.50", tokens=1000), meta={"team": "search"})
def costly(ctx, url: str) -> None:
    """Do nothing, with a budget and metadata."""


@job
async def asynchronous(ctx, value: int) -> int:
    return value


@job
def summarise(batch_id: str) -> None:
    """Serve as a batch's ``on_complete`` job."""
