"""Claim jobs, within their queue's global concurrency and rate limit (§6)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

from django_belay.contract.admission import (
    Limits,
    Partition,
    WindowUsage,
    admit_under_global_limit,
    admit_under_rate,
    pick_partitioned,
    window_start,
)
from django_belay.contract.job import Job
from django_belay.contract.names import queue_lock, resource_lock
from django_belay.storage.base import Ack, AckResult, Applied, Claimed, ClaimRound, Demand
from django_belay.storage.postgres.acks import simple_ack_params
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.partition import index_name
from django_belay.storage.postgres.rows import EARLIEST, job_from_row, to_params
from django_belay.storage.postgres.session import Rows, Run, StoreMixin, Transaction, atomically
from django_belay.storage.postgres.statements import JOB_COLUMNS

# A partitioned claim first ranks PREFIX_FACTOR times as many jobs as it wants, at least MIN_PREFIX. If too
# few of them can run, it multiplies that number by PREFIX_GROWTH and tries again.
PREFIX_FACTOR = 8
MIN_PREFIX = 256
PREFIX_GROWTH = 4
# One thread claims for all queues of a process, so a stalled lock on one queue must not block it for long.
MAX_WAIT_MS = 1_000


class ClaimMixin(StoreMixin):
    def claim(
        self, round_: ClaimRound, *, demands: Sequence[Demand], limited: Sequence[str] = (), now: datetime
    ) -> Claimed:
        return _claim(self.session.run, round_, demands, limited, now)

    def ack_and_claim(
        self,
        acks: Sequence[Ack],
        round_: ClaimRound,
        *,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        # The statement reports only job IDs, so it gets at most one ack per job.
        positions = {ack.lease.job_id: index for index, ack in enumerate(acks) if ack.is_simple}
        params = simple_ack_params([acks[index] for index in positions.values()], now=now)
        rows = self.session.run("ack_and_claim", params | _claim_params(round_, demands, limited, now))
        jobs, (claimable, written) = _read_claim(rows, demands)
        states = dict(zip(params["ids"], params["states"], strict=True))
        results: list[AckResult | None] = [None] * len(acks)
        for job_id in written:
            results[positions[job_id]] = Applied(job_id, states[job_id])
        return results, Claimed(jobs=jobs, claimable=tuple(claimable))

    def claim_limited(
        self, round_: ClaimRound, *, demand: Demand, limits: Limits, local_limit: int, now: datetime
    ) -> list[Job]:
        # Inside a caller's transaction, the lock timeout would remain in effect after this call.
        wait_ms = None if self.session.is_joined() else MAX_WAIT_MS

        def operation(transaction: Transaction) -> list[Job]:
            lock_queue(transaction, demand.queue, limits, wait_ms=wait_ms)
            take = _count_admitted(transaction, demand, limits, now=now)
            if take <= 0:
                return []
            if limits.partition is None:
                jobs = _claim(transaction.run, round_, [replace(demand, take=take)], (), now).jobs
            else:
                per_key = limits.global_limit if limits.global_limit is not None else local_limit
                ids = _pick_ids(
                    transaction, demand.queue, limits.partition, per_key=per_key, take=take, now=now
                )
                jobs = _claim_ids(transaction, round_, demand.queue, ids, now)
            if (rate := limits.rate) is not None and jobs:
                amount = len(jobs) * rate.estimate
                _debit(transaction.run, rate.bucket(demand.queue), amount, rate.period_s, now)
            return jobs

        return atomically(self.session, operation, retry_lock_timeout=False)

    def debit_rate(self, bucket: str, *, amount: int, period_s: int, now: datetime) -> None:
        _debit(self.session.run, bucket, amount, period_s, now)


def lock_queue(transaction: Transaction, queue: str, limits: Limits, *, wait_ms: int | None) -> None:
    """Lock the queue, and then its rate limit's shared resource, against concurrent claims.

    Raises:
        Contended: A lock was held for longer than ``wait_ms``. With ``None``, only the statement timeout
            applies.
    """
    transaction.run("lock_queue", {"queue_lock": queue_lock(queue), **timeout_params(wait_ms)})
    if limits.rate is not None and limits.rate.resource is not None:
        transaction.run("lock_resource", {"resource_lock": resource_lock(limits.rate.resource)})


def _count_admitted(transaction: Transaction, demand: Demand, limits: Limits, *, now: datetime) -> int:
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


def _debit(run: Run, bucket: str, amount: int, period_s: int, now: datetime) -> None:
    run("debit_rate", {"bucket": bucket, "window": window_start(now, period_s), "amount": amount})


def _claim_params(
    round_: ClaimRound, demands: Sequence[Demand], limited: Sequence[str], now: datetime
) -> dict[str, Any]:
    wanted = [demand for demand in demands if demand.take > 0]
    return {
        "queues": [demand.queue for demand in wanted],
        "takes": [demand.take for demand in wanted],
        "limited": list(limited),
        "now": now,
        **to_params(round_),
    }


def _claim(
    run: Run, round_: ClaimRound, demands: Sequence[Demand], limited: Sequence[str], now: datetime
) -> Claimed:
    jobs, (claimable,) = _read_claim(run("claim", _claim_params(round_, demands, limited, now)), demands)
    return Claimed(jobs=jobs, claimable=tuple(claimable))


def _read_claim(rows: Rows, demands: Sequence[Demand]) -> tuple[list[Job], tuple[Any, ...]]:
    """Return the claimed jobs in the order to start them, and the other columns of the row without a job."""
    width = len(JOB_COLUMNS)
    positions = {demand.queue: index for index, demand in enumerate(demands)}
    jobs = [job_from_row(row[:width]) for row in rows if row[0] is not None]
    jobs.sort(key=lambda job: (positions[job.queue], job.priority, job.ready_at or EARLIEST, job.id))
    [summary] = [row[width:] for row in rows if row[0] is None]
    return jobs, summary


def _pick_ids(
    transaction: Transaction, queue: str, partition: Partition, *, per_key: int, take: int, now: datetime
) -> list[int]:
    """Choose the job IDs to claim from a partitioned queue, scanning further until enough are found."""
    params = {"queue": queue, "field": partition.column, "key": partition.key, "now": now}
    running: dict[str, int] = dict(transaction.run("running_by_key", params))
    params["per_key_limit"] = per_key

    def admit(rows: Rows) -> list[int]:
        candidates = ((row[0], row[1]) for row in rows)
        return pick_partitioned(candidates, per_key_limit=per_key, running=running, take=take)

    width = max(take * PREFIX_FACTOR, MIN_PREFIX)
    while True:
        rows = transaction.run("rank_candidates", {**params, "width": width})
        picked = admit(rows)
        seen = rows[0][2] if rows else 0
        if len(picked) == take or seen < width:
            return picked
        if _has_key_index(transaction, queue, partition):
            # The index lets the statement skip the keys that are at their limit.
            live = {"live_keys": list(running), "live_counts": list(running.values())}
            return admit(transaction.run("rank_by_key", {**params, **live, "take": take}))
        width *= PREFIX_GROWTH


def _has_key_index(transaction: Transaction, queue: str, partition: Partition) -> bool:
    [(exists,)] = transaction.run("has_index", {"name": index_name(queue, partition)})
    return bool(exists)


def _claim_ids(
    transaction: Transaction, round_: ClaimRound, queue: str, ids: Sequence[int], now: datetime
) -> list[Job]:
    if not ids:
        return []
    rows = transaction.run("claim_ids", {"ids": list(ids), "queue": queue, "now": now, **to_params(round_)})
    return [job_from_row(row) for row in rows]
