"""Enforce a queue's global concurrency and rate limit (§6)."""

from __future__ import annotations

from datetime import datetime

from django_belay.contract.admission import (
    Limits,
    WindowUsage,
    admit_under_global_limit,
    admit_under_rate,
    window_start,
)
from django_belay.contract.names import queue_lock, resource_lock
from django_belay.storage.base import Demand
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Run, StoreMixin, Transaction


class LimitMixin(StoreMixin):
    def debit_rate(self, bucket: str, *, amount: int, period_s: int, now: datetime) -> None:
        _debit(self.session.run, bucket, amount=amount, period_s=period_s, now=now)


def lock_queue(transaction: Transaction, queue: str, limits: Limits, *, wait_ms: int | None) -> None:
    """Lock the queue, and then its rate limit's shared resource, against concurrent claims.

    Raises:
        Contended: A lock was held for longer than ``wait_ms``. With ``None``, only the statement timeout
            applies.
    """
    transaction.run("lock_queue", {"queue_lock": queue_lock(queue), **timeout_params(wait_ms)})
    if limits.rate is not None and limits.rate.resource is not None:
        transaction.run("lock_resource", {"resource_lock": resource_lock(limits.rate.resource)})


def count_admitted(transaction: Transaction, demand: Demand, limits: Limits, *, now: datetime) -> int:
    """Return how many of the requested jobs the global concurrency and the rate limit allow.

    In a partitioned queue, global concurrency applies per key and is enforced when jobs are picked instead.
    """
    caps_queue = limits.global_limit is not None and limits.partition is None
    if not caps_queue and limits.rate is None:
        return demand.take
    running, used = _read_usage(transaction, demand.queue, limits, now)
    take = demand.take
    if limits.global_limit is not None and caps_queue:
        take = admit_under_global_limit(limits.global_limit, running, demand=take)
    if limits.rate is not None:
        take = admit_under_rate(limits.rate, used, demand=take, now=now)
    return take


def debit_claimed(
    transaction: Transaction, queue: str, limits: Limits, *, claimed: int, now: datetime
) -> None:
    """Debit the rate limit by the estimated cost of the claimed jobs."""
    if limits.rate is None or claimed == 0:
        return
    _debit(
        transaction.run,
        limits.rate.bucket(queue),
        amount=claimed * limits.rate.estimate,
        period_s=limits.rate.period_s,
        now=now,
    )


def _debit(run: Run, bucket: str, *, amount: int, period_s: int, now: datetime) -> None:
    run("debit_rate", {"bucket": bucket, "window": window_start(now, period_s), "amount": amount})


def _read_usage(
    transaction: Transaction, queue: str, limits: Limits, now: datetime
) -> tuple[int, WindowUsage]:
    rate = limits.rate
    window = window_start(now, rate.period_s) if rate is not None else 0
    params = {
        "queue": queue,
        "now": now,
        "bucket": rate.bucket(queue) if rate is not None else "",
        "window": window,
        "previous": window - rate.period_s if rate is not None else 0,
    }
    [(running, current, previous)] = transaction.run("read_limit_usage", params)
    return running, WindowUsage(current=current or 0, previous=previous or 0)
