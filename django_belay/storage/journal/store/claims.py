"""Claim jobs, renew their leases and reclaim expired leases (§6)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice

import orjson

from django_belay.contract.admission import (
    Limits,
    WindowUsage,
    admit_under_global_limit,
    admit_under_rate,
    debit,
    window_start,
)
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import apply_outcome, reclaim_outcome
from django_belay.storage.base import ClaimRound, Demand, Reclaimed, Renewal, inherit_meta
from django_belay.utils.log import get_logger

from . import transitions
from .insert import Inserter
from .ready_queue import count_by_key
from .row import Row, row_to_job
from .timestamps import ceil_ms
from .transaction import Transaction

logger = get_logger("django_belay.journal")

#: The attempt counter stops at the column's maximum instead of overflowing.
LAST_ATTEMPT = 2**31 - 1
#: The most JSON values in the payloads of one claim, with 16 bytes counted as a value. An RPC response has
#: room for 4 million values and 64 MiB.
MAX_CLAIM_VALUES = 3_200_000


def claim(txn: Transaction, round_: ClaimRound, demands: Sequence[Demand]) -> list[Row]:
    """Claim due jobs from queues without limits."""
    claimed: list[Row] = []
    for demand in demands:
        if demand.take > 0:
            rows = txn.indexes.get_ready_queue(demand.queue).take(demand.take, txn.now_ms)
            claimed += _start_all(txn, rows, round_)
    return claimed


def find_claimable(txn: Transaction, queues: Sequence[str]) -> tuple[str, ...]:
    """Return the queues that have due jobs."""
    ready = txn.indexes.ready_queues
    return tuple(queue for queue in queues if queue in ready and ready[queue].has_due(txn.now_ms))


def claim_limited(
    txn: Transaction, round_: ClaimRound, demand: Demand, limits: Limits, local_limit: int
) -> list[Job]:
    """Claim due jobs from one queue, subject to its global concurrency, rate and partition limits."""
    take = _count_admitted(txn, demand, limits)
    if take <= 0:
        return []
    ready_queue = txn.indexes.get_ready_queue(demand.queue)
    if limits.partition is None:
        rows = ready_queue.take(take, txn.now_ms)
    else:
        per_key = limits.global_limit if limits.global_limit is not None else local_limit
        running = count_by_key(txn.indexes.list_leased(demand.queue, txn.now_ms), limits.partition)
        rows = ready_queue.take_partitioned(
            limits.partition, take, txn.now_ms, per_key=per_key, running=running
        )
    jobs = [row_to_job(row) for row in _start_all(txn, rows, round_)]
    if limits.rate is not None and jobs:
        rate = limits.rate
        debit_rate(txn, rate.bucket(demand.queue), amount=len(jobs) * rate.estimate, period_s=rate.period_s)
    return jobs


def _start_all(txn: Transaction, rows: Sequence[Row], round_: ClaimRound) -> list[Row]:
    if txn.memory.profile == "strict":
        rows = [row for row in rows if not _skip_unsupported(txn, row)]
    for count, row in enumerate(rows):
        data = orjson.dumps((row["input"], row["meta"], row["errors"]))
        txn.taken_values += len(data) // 16 + sum(map(data.count, b",[{"))
        if txn.taken_values > MAX_CLAIM_VALUES and txn.taken:
            txn.indexes.requeue(rows[count:])
            rows = rows[:count]
            break
        txn.taken.append(row)
    lease_until = ceil_ms(round_.lease_until)
    started = [txn.edit(row) for row in rows]
    for row in started:
        row["state"] = "running"
        row["attempt"] = min(row["attempt"] + 1, LAST_ATTEMPT)
        row["lease_until"] = lease_until
        row["leased_by"] = round_.leased_by
        if row["started_at"] is None:
            row["started_at"] = txn.now_ms
    return started


def _skip_unsupported(txn: Transaction, row: Row) -> bool:
    """Log a warning and return ``True`` if the ``strict`` profile can't record a claim of this job.

    Such a job is skipped, so that it doesn't block the rest of its queue.
    """
    if txn.memory.is_core(row["id"]):
        return False
    logger.warning(
        "Skipping job %s (%s). It can only run when the journal uses the 'belay' profile.",
        row["id"],
        row["kind"],
        extra={"belay_job_id": row["id"], "belay_kind": row["kind"]},
    )
    return True


def _count_admitted(txn: Transaction, demand: Demand, limits: Limits) -> int:
    """Return how many jobs the global concurrency and rate limits allow to be claimed.

    For a partitioned queue, the caller applies the global concurrency limit per key.
    """
    take = demand.take
    if limits.global_limit is not None and limits.partition is None:
        running = len(txn.indexes.list_leased(demand.queue, txn.now_ms))
        take = admit_under_global_limit(limits.global_limit, running, demand=take)
    if limits.rate is not None:
        take = admit_under_rate(
            limits.rate, _get_rate_usage(txn, demand.queue, limits), demand=take, now=txn.now
        )
    return take


def _get_rate_usage(txn: Transaction, queue: str, limits: Limits) -> WindowUsage:
    assert limits.rate is not None
    bucket, period_s = limits.rate.bucket(queue), limits.rate.period_s
    window = window_start(txn.now, period_s)
    current, previous = (
        txn.table_row("rate", rate_key(bucket, start)) for start in (window, window - period_s)
    )
    return WindowUsage(
        current=0 if current is None else current["count"],
        previous=0 if previous is None else previous["count"],
    )


def rate_key(bucket: str, window: int) -> str:
    """Return the table key of a rate limit bucket's counter for one window."""
    return f"{bucket}\0{window}"


def debit_rate(txn: Transaction, bucket: str, *, amount: int, period_s: int) -> None:
    """Add ``amount``, which may be negative, to a rate limit bucket's current window (§6)."""
    window = window_start(txn.now, period_s)
    key = rate_key(bucket, window)
    before = txn.table_row("rate", key)
    count = debit(0 if before is None else before["count"], amount)
    txn.put("rate", key, {"bucket": bucket, "window_start": window, "count": count})


def prune_rate(txn: Transaction, *, older_than: datetime) -> int:
    """Delete the rate limit counters of old windows, and return how many were deleted (§8.7).

    Each bucket's two newest windows are kept regardless of age, because they may still affect the limit.
    """
    cutoff = int(older_than.timestamp())
    buckets: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
    for key, row in txn.table("rate"):
        buckets[row["bucket"]].append((row["window_start"], key))
    old = [key for windows in buckets.values() for start, key in sorted(windows)[:-2] if start < cutoff]
    for key in old:
        txn.drop("rate", key)
    return len(old)


def find_claimed(txn: Transaction, rounds: Sequence[ClaimRound]) -> list[Lease]:
    """Return the leases that were created by these claim rounds and haven't been renewed since."""
    known = {(round_.leased_by, ceil_ms(round_.lease_until)) for round_ in rounds}
    rows = (txn.indexes.open[job_id] for ids in txn.indexes.running.values() for job_id in ids)
    leases = (
        Lease.from_job(row_to_job(row)) for row in rows if (row["leased_by"], row["lease_until"]) in known
    )
    return sorted(leases, key=lambda lease: lease.job_id)


def renew(txn: Transaction, leases: Sequence[Lease], until: datetime) -> Renewal:
    """Extend leases in memory. Renewals aren't persisted, because a new owner extends all leases anyway.

    The leases are adopted first. If all worker processes are busy, the supervisor's renewal may be the first
    request that a new owner receives about these jobs.
    """
    adopt(txn, leases)
    renewed, lost = set(), set()
    until_ms = ceil_ms(until)
    for lease in leases:
        row = txn.indexes.open.get(lease.job_id)
        if row is not None and row["state"] == "running" and row["leased_by"] == lease.leased_by:
            txn.indexes.renew(row, until_ms)
            renewed.add(lease.key)
        else:
            lost.add(lease.key)
    return Renewal(renewed=frozenset(renewed), lost=frozenset(lost))


def adopt(txn: Transaction, leases: Sequence[Lease]) -> None:
    """Restore the lease holders of running core jobs after a change of journal owner.

    Core records don't store the holder. A core job is claimed once, so its attempt identifies the lease.
    """
    for lease in leases:
        row = txn.indexes.open.get(lease.job_id)
        if row is None or row["state"] != "running" or row["leased_by"] is not None:
            continue
        if row["attempt"] == lease.attempt:
            txn.indexes.open[lease.job_id] = {**row, "leased_by": lease.leased_by}


@dataclass(slots=True, frozen=True)
class Expired:
    """A running job whose lease has expired, with the fields needed to plan its retry or failure."""

    job_id: int
    kind: str
    attempt: int


def find_expired(txn: Transaction, *, limit: int) -> list[Expired]:
    """Return up to ``limit`` jobs with expired leases."""
    return [
        Expired(row["id"], row["kind"], row["attempt"])
        for row in islice(txn.indexes.expired(txn.now_ms), limit)
    ]


def reclaim_one(txn: Transaction, row: Row, delay: timedelta, follow_ups: Sequence[NewJob]) -> Reclaimed:
    """Retry or fail a job whose lease has expired (§6). Insert ``follow_ups`` if the job fails."""
    outcome = reclaim_outcome(
        attempt=row["attempt"],
        max_attempts=row["max_attempts"],
        now=txn.now,
        ready_at=txn.now + delay,
    )
    holder = row["leased_by"]
    transitions.change(
        txn, row, apply_outcome(outcome, now=txn.now, cancel_requested=row["cancel_requested"])
    )
    transitions.propagate(txn)
    state = txn.get(row["id"])["state"]
    if state == "failed" and follow_ups:
        Inserter(txn).insert(inherit_meta(follow_ups, row["meta"]))
    return Reclaimed(job_id=row["id"], kind=row["kind"], leased_by=holder, state=state)
