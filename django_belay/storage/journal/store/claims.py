"""Claim jobs, renew their leases and reclaim expired leases (§6)."""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import Any, TypeAlias, cast

import orjson

from django_belay.contract.admission import (
    Limits,
    Rate,
    Room,
    WindowUsage,
    debit,
    units_spent,
)
from django_belay.contract.job import JSON, Job, Lease, NewJob
from django_belay.contract.outcome import Succeeded, apply_outcome, reclaim_outcome
from django_belay.exceptions import BelayError, Unavailable
from django_belay.records import slices
from django_belay.records.reserved import TICKET, Lifetime, Place, select
from django_belay.records.step_limits import get_ticket_expiry_ms
from django_belay.records.unfreezing import get_unfrozen_ms
from django_belay.storage.base import (
    Ack,
    AckResult,
    Applied,
    Claimed,
    ClaimRound,
    Demand,
    LimitedDemand,
    Reclaimed,
    Renewal,
    Storage,
)
from django_belay.storage.base.backlog import Backlog, add_up
from django_belay.storage.base.claims import (
    Backoff,
    FollowUps,
    Rescue,
    inherit_meta,
    no_follow_ups,
    no_rescue,
)
from django_belay.storage.base.declarations import read, write
from django_belay.utils.log import get_logger

from . import transitions
from .acks import Success, apply_successes, find_independent_successes
from .insert import Inserter
from .memory import rate_key
from .operations import Operations, atomic, locked
from .row import Row, row_to_job
from .timestamps import ceil_ms, floor_ms, to_datetime
from .transaction import Transaction

logger = get_logger("django_belay.journal")
sweeper_logger = get_logger("django_belay.sweeper")

#: The attempt counter stops at the column's maximum instead of overflowing.
LAST_ATTEMPT = 2**31 - 1
#: The most JSON values in the payloads of one claim, with 16 bytes counted as a value. An RPC response has
#: room for 4 million values and 64 MiB.
MAX_CLAIM_VALUES = 3_200_000
#: Expired leases are fetched up to this multiple of the limit, because some may fail to be reclaimed.
_EXPIRED_OVERFETCH = 20

#: The IDs of the acked jobs, the rows of the claimed jobs, and the limited queues that have due jobs.
#: Rows must not be nested more deeply in a response than ``check_payloads()`` allows for.
RoundResult: TypeAlias = tuple[list[int], list[Any], tuple[str, ...]]


@dataclass(slots=True, frozen=True)
class Expired:
    """A running job whose lease has expired, with the fields needed to plan its retry or failure."""

    job_id: int
    kind: str
    attempt: int


class ClaimOperations(Operations):
    """``ack_and_claim()`` runs in the caller's process, and sends the other claim operations to the owner."""

    @write(repeatable=True)
    def claim(
        self,
        round_: ClaimRound,
        *,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        now: datetime,
    ) -> Claimed:
        _, rows, claimable = self.succeed_and_claim(round_, demands, limited, now, ())
        return Claimed(jobs=[row_to_job(row) for row in rows], claimable=claimable)

    def ack_and_claim(
        self,
        acks: Sequence[Ack],
        round_: ClaimRound,
        *,
        logs: Mapping[Lease, JSON] | None = None,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        limited_demand: LimitedDemand | None = None,
        from_start: bool = False,  # The journal always does.
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        results, claimed = self._ack_and_claim(acks, logs, round_, demands, limited, now)
        if limited_demand:
            claimed.jobs.extend(self.claim_limited(round_, limited_demand, now=now))
        return results, claimed

    def _ack_and_claim(
        self,
        acks: Sequence[Ack],
        logs: Mapping[Lease, JSON] | None,
        round_: ClaimRound,
        demands: Sequence[Demand],
        limited: Sequence[str],
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        """Write the independent successes. Other acks need the stored responses of ``ack_group()``."""
        if not acks and not demands and not limited:
            return [], Claimed()
        if not acks:
            return [], self.claim(round_, demands=demands, limited=limited, now=now)
        successes, indexes = [], {}
        for index in find_independent_successes(acks):
            lease, outcome = acks[index].lease, acks[index].outcome
            assert isinstance(outcome, Succeeded)
            log = logs.get(lease) if logs else None
            successes.append(Success(lease.job_id, lease.attempt, lease.leased_by, outcome.result, log))
            indexes[lease.job_id] = index
        acked, rows, claimable = self.succeed_and_claim(round_, demands, limited, now, successes)
        results: list[AckResult | None] = [None] * len(acks)
        for job_id in acked:
            results[indexes[job_id]] = Applied(job_id, "succeeded")
        return results, Claimed(jobs=[row_to_job(row) for row in rows], claimable=claimable)

    @write()
    def succeed_and_claim(
        self,
        round_: ClaimRound,
        demands: Sequence[Demand],
        limited: Sequence[str],
        now: datetime,
        successes: Sequence[Success],
    ) -> RoundResult:
        """Ack and claim in one transaction. This is the RPC form of :meth:`ack_and_claim`."""

        def run(txn: Transaction) -> RoundResult:
            acked = apply_successes(txn, successes, is_resent=self._is_resent)
            claimed: list[Row] = []
            for demand in demands:
                if demand.take > 0:
                    rows = txn.indexes.get_ready_queue(demand.queue).take(demand.take, txn.now_ms)
                    claimed += _start_all(txn, rows, round_)
            ready = txn.indexes.ready_queues
            due = tuple(queue for queue in limited if queue in ready and ready[queue].has_due(txn.now_ms))
            return acked, claimed, due

        try:
            result = self._transact("claim", now, run)
        except BelayError:
            if not successes:
                raise
            # An invalid ack must not block the claim. ack_group() will report the error for that job alone.
            return self.succeed_and_claim(round_, demands, limited, now, ())
        self._wait()
        return result

    @write(repeatable=True)
    @atomic("claim")
    def claim_limited(
        self, txn: Transaction, round_: ClaimRound, wanted: LimitedDemand, *, now: datetime
    ) -> list[Job]:
        demand, limits = wanted.demand, wanted.limits
        rate, partition = limits.rate, limits.partition
        count_spent = build_rate_usage(txn, demand.queue, rate)
        is_counted = partition is not None or limits.queue_limit is not None
        running = txn.indexes.list_leased(demand.queue, txn.now_ms) if is_counted else []
        take = min(demand.take, limits.get_queue_room(running=len(running), spent=count_spent("")).jobs)
        if take <= 0:
            return []
        rows = txn.indexes.get_ready_queue(demand.queue).take(
            take,
            txn.now_ms,
            partition,
            fair=limits.fair and partition is not None,
            running=running if partition else (),
            get_room=partial(_get_key_room, limits, wanted.local_limit, count_spent),
        )
        jobs = [row_to_job(row) for row in _start_all(txn, rows, round_)]
        if rate is not None:
            counters = slices.Slices(rate, demand.queue, txn.now)
            for key, count in Counter(limits.get_rate_key(job) for job in jobs).items():
                for bucket, window in counters.list_counters(key):
                    add_to_counter(txn, bucket, window, count * rate.estimate)
        return jobs

    @locked
    def find_first_priority(self, txn: Transaction, queue: str, *, now: datetime) -> int | None:
        ready = txn.indexes.ready_queues.get(queue)
        return None if ready is None else ready.find_first_priority(txn.now_ms)

    @locked
    def find_key_backlog(
        self, txn: Transaction, queue: str, limits: Limits, *, local_limit: int, now: datetime
    ) -> Backlog:
        partition = limits.partition
        assert partition is not None
        count_spent = build_rate_usage(txn, queue, limits.rate)
        running = txn.indexes.list_leased(queue, txn.now_ms)
        busy = Counter(partition.get_key(row[partition.column]) for row in running)
        by_key: defaultdict[str, list[Row]] = defaultdict(list)
        for row in txn.indexes.get_ready_queue(queue).list_due(txn.now_ms):
            by_key[partition.get_key(row[partition.column])].append(row)

        def describe(key: str, rows: Sequence[Row]) -> tuple[str, Backlog, Room]:
            times = (max(row["ready_at"] or 0, get_unfrozen_ms(row["meta"]) or 0) for row in rows)
            spent = count_spent(key) if limits.has_key_rates else 0
            return (
                key,
                Backlog(count=len(rows), since=to_datetime(min(filter(None, times), default=None))),
                limits.get_key_room(running=busy[key], spent=spent, local_limit=local_limit),
            )

        empty = limits.get_key_room(running=0, spent=0, local_limit=local_limit)
        return add_up((describe(key, rows) for key, rows in by_key.items()), empty)

    @locked
    def find_claimed(self, txn: Transaction, rounds: Sequence[ClaimRound]) -> list[Lease]:
        known = {(round_.leased_by, ceil_ms(round_.lease_until)) for round_ in rounds}
        rows = (txn.indexes.open[job_id] for ids in txn.indexes.running.values() for job_id in ids)
        leases = (
            Lease.from_job(row_to_job(row)) for row in rows if (row["leased_by"], row["lease_until"]) in known
        )
        return sorted(leases, key=lambda lease: lease.job_id)

    @locked
    def renew_leases(self, txn: Transaction, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        """Extend leases in memory. Renewals aren't persisted, because a new owner extends all leases anyway.

        The leases are adopted first. If all worker processes are busy, the supervisor's renewal may be the first
        request that a new owner receives about these jobs.
        """
        _adopt(txn, leases)
        renewed, lost = set(), set()
        until_ms = ceil_ms(until)
        for lease in leases:
            row = txn.indexes.open.get(lease.job_id)
            if row is not None and row["state"] == "running" and row["leased_by"] == lease.leased_by:
                txn.indexes.renew(row, until_ms)
                renewed.add(lease.key)
            else:
                lost.add(lease.key)
        self._publish_leases(leases)
        return Renewal(renewed=frozenset(renewed), lost=frozenset(lost))

    @write(repeatable=True)
    @locked
    def adopt_leases(self, txn: Transaction, leases: Sequence[Lease]) -> None:
        _adopt(txn, leases)
        self._publish_leases(leases)

    def _publish_leases(self, leases: Sequence[Lease]) -> None:
        """Notify observers of lease changes, which aren't written to the journal."""
        if not self.memory.observers:
            return
        rows = self.memory.indexes.open
        renewed = {lease.job_id: rows[lease.job_id] for lease in leases if lease.job_id in rows}
        for observer in self.memory.observers:
            observer(0, renewed, {})

    def reclaim_expired(
        self,
        *,
        now: datetime,
        backoff: Backoff,
        follow_ups: FollowUps = no_follow_ups,
        rescue: Rescue = no_rescue,
        limit: int = 200,
    ) -> list[Reclaimed]:
        expired = self.find_expired(now=now, limit=_EXPIRED_OVERFETCH * limit)
        rescued, expired = self._rescue(expired, rescue, now=now, limit=limit)
        delays = {lease.job_id: backoff(lease.attempt) for lease in expired}
        follow_up_jobs = {
            lease.job_id: jobs for lease in expired if (jobs := follow_ups(lease.job_id, lease.kind))
        }
        limit -= len(rescued)
        return rescued + (
            self.reclaim(delays, follow_up_jobs, now=now, limit=limit) if delays and limit else []
        )

    def _rescue(
        self, expired: Sequence[Expired], rescue: Rescue, *, now: datetime, limit: int
    ) -> tuple[list[Reclaimed], list[Expired]]:
        """Store the acks of ``rescue``. Return their results and the other jobs."""
        rescued: list[Reclaimed] = []
        others = []
        for lease in expired:
            if len(rescued) == limit:
                break
            ack = rescue(lease.job_id, lease.kind)
            try:
                result = ack and cast(Storage, self).ack(ack, now=now)
            except Unavailable:
                raise
            except Exception as error:
                message = "Could not reclaim the expired lease of job %s (%s): %s"
                fields = {"belay_job_id": lease.job_id, "belay_kind": lease.kind}
                sweeper_logger.warning(message, lease.job_id, lease.kind, error, extra=fields)
                continue
            if ack and isinstance(result, Applied):
                holder = ack.lease.leased_by
                rescued.append(
                    Reclaimed(job_id=lease.job_id, kind=lease.kind, leased_by=holder, state=result.state)
                )
            else:
                others.append(lease)
        return rescued, others

    @read()
    @locked
    def find_expired(self, txn: Transaction, *, now: datetime, limit: int) -> list[Expired]:
        """Return jobs with expired leases, so that the caller can pass them to :meth:`reclaim`."""
        return [
            Expired(row["id"], row["kind"], row["attempt"])
            for row in islice(txn.indexes.expired(txn.now_ms), limit)
        ]

    @write(repeatable=True)
    def reclaim(
        self,
        delays: Mapping[int, timedelta],
        follow_ups: Mapping[int, Sequence[NewJob]],
        *,
        now: datetime,
        limit: int = 200,
    ) -> list[Reclaimed]:
        """Reclaim the expired leases of the jobs in ``delays``.

        This is the RPC form of :meth:`reclaim_expired`, with mappings by job ID in place of callbacks.
        """
        reclaimed: list[Reclaimed] = []
        with self.journal.lock_for_write():
            for row in self.memory.indexes.expired(floor_ms(now)):
                if len(reclaimed) == limit:
                    break
                if row["id"] not in delays:
                    continue
                if result := self._reclaim_job(row, delays[row["id"]], follow_ups.get(row["id"], ()), now):
                    reclaimed.append(result)
        self._wait()
        return reclaimed

    def _reclaim_job(
        self, row: Row, delay: timedelta, follow_up_jobs: Sequence[NewJob], now: datetime
    ) -> Reclaimed | None:
        # If the follow-up jobs can't be inserted, try without them so that the job isn't left running.
        for jobs in (follow_up_jobs, ()) if follow_up_jobs else ((),):
            try:
                reclaim = partial(_reclaim_one, row=row, delay=delay, follow_ups=jobs)
                return self._apply("reclaim", now, reclaim)
            except Exception as error:
                sweeper_logger.warning(
                    "Could not reclaim the expired lease of job %s (%s)%s: %s",
                    row["id"],
                    row["kind"],
                    " and enqueue its follow-up jobs" if jobs else "",
                    error,
                    extra={"belay_job_id": row["id"], "belay_kind": row["kind"]},
                )
        return None

    @atomic("debit_rate")
    def debit_counters(
        self, txn: Transaction, debits: Sequence[tuple[str, int, int]], *, now: datetime
    ) -> None:
        for bucket, window, amount in debits:
            add_to_counter(txn, bucket, window, amount)

    @atomic("prune_rate")
    def prune_rate(self, txn: Transaction, *, older_than: datetime) -> int:
        """Delete the rate limit counters of old windows, and return how many were deleted (§8.7).

        Each bucket's two newest windows are kept regardless of age, because they may still affect the limit.
        Slices, mirrors, pauses and tickets are deleted once they have expired.
        """
        cutoff = int(older_than.timestamp())
        buckets: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        for key, row in txn.table("rate"):
            start = row["window_start"]
            if row["bucket"].startswith(TICKET):
                start = get_ticket_expiry_ms(start)
            buckets[row["bucket"]].append((start, key))
        old = [key for windows in buckets.values() for start, key in sorted(windows)[:-2] if start < cutoff]
        expired_before = slices.get_prune_cutoff(older_than)
        for bucket, windows in buckets.items():
            if bucket.startswith(select(Place.RATE, Lifetime.LIMIT)):
                old += [key for start, key in windows if start < expired_before]
        for key in old:
            txn.drop("rate", key)
        return len(old)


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


def _get_key_room(
    limits: Limits, local_limit: int, count_spent: Callable[[str], int], key: str, running: int
) -> int:
    spent = count_spent(key) if limits.has_key_rates else 0
    return limits.get_key_room(running=running, spent=spent, local_limit=local_limit).jobs


def build_rate_usage(txn: Transaction, queue: str, rate: Rate | None) -> Callable[[str], int]:
    """Return a function that gives the units which count against a rate limit for a partition key."""
    if rate is None:
        return lambda key: 0
    counters, read = slices.Slices(rate, queue, txn.now), txn.memory.read_counts
    if rate.strict:
        unsliced = counters.count_unsliced(read)
        return lambda key: unsliced + counters.count_sliced(read, key)
    window, bucket = counters.window, counters.bucket
    current, previous = (_get_count(txn, bucket, start) for start in (window, window - rate.period_s))
    return lambda key: units_spent(rate, WindowUsage(current=current, previous=previous), now=txn.now)


def _get_count(txn: Transaction, bucket: str, window: int) -> int:
    row = txn.table_row("rate", rate_key(bucket, window))
    return 0 if row is None else int(row["count"])


def add_to_counter(txn: Transaction, bucket: str, window: int, amount: int) -> None:
    """Add ``amount``, which may be negative, to a rate limit counter (§6)."""
    count = debit(_get_count(txn, bucket, window), amount)
    txn.put("rate", rate_key(bucket, window), {"bucket": bucket, "window_start": window, "count": count})


def _adopt(txn: Transaction, leases: Sequence[Lease]) -> None:
    """Restore the lease holders of running core jobs after a change of journal owner.

    Core records don't store the holder. A core job is claimed once, so its attempt identifies the lease.
    """
    for lease in leases:
        row = txn.indexes.open.get(lease.job_id)
        if row is None or row["state"] != "running" or row["leased_by"] is not None:
            continue
        if row["attempt"] == lease.attempt:
            txn.indexes.open[lease.job_id] = {**row, "leased_by": lease.leased_by}


def _reclaim_one(txn: Transaction, row: Row, delay: timedelta, follow_ups: Sequence[NewJob]) -> Reclaimed:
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
