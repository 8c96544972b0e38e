"""Claim jobs within their queue's limits, in one round trip together with the acks that make room (§6)."""

import itertools
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from typing import Any

import orjson

from django_belay.contract.admission import Limits, Rate, Room, window_overlap, window_start
from django_belay.contract.job import JSON, Job, Lease
from django_belay.contract.names import queue_lock, resource_lock
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.records.slices import Slices
from django_belay.storage.base import Ack, AckResult, Claimed, ClaimRound, Demand, LimitedDemand
from django_belay.storage.base.backlog import Backlog, add_up
from django_belay.storage.postgres.acks import read_simple_acks, send_simple_acks
from django_belay.storage.postgres.bookmark import (
    Bookmark,
    BookmarkMixin,
    Floor,
    Positions,
    floor_params,
    mark_params,
)
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.partition import index_name
from django_belay.storage.postgres.rotation import NO_TURNS, Rotation
from django_belay.storage.postgres.rows import EARLIEST
from django_belay.storage.postgres.session import Params, Reply, Rows, Session, Transaction, atomically
from django_belay.storage.postgres.statements import JOB_COLUMNS

# A partitioned claim first ranks WIDTH_FACTOR times as many jobs as it wants. If too few of them can run, it
# goes on with WIDTH_GROWTH times as many, up to MAX_WIDTH.
WIDTH_FACTOR = 3
WIDTH_GROWTH = 16
MAX_WIDTH = 5_000
# The cost of a round trip, and of ranking a job or finding a key, as a number of index entries. See Bookmark.
ROUND_TRIP_COST = 10_000
ROW_COST = 20
# One thread claims for all queues of a process, so a stalled lock on one queue must not block it for long.
MAX_WAIT_MS = 1_000
# The backlog of a partitioned queue is found from this many due jobs or, if there are more, this many keys.
MAX_EXAMINED = 5_000

_NO_RATE = dict.fromkeys((
    "bucket", "allowed", "estimate", "window", "first_window", "last_window", "overlap",
    "slice_prefix", "slice", "first_slice", "last_slice", "mirror", "mirror_offset",
))  # fmt: skip


class ClaimMixin(BookmarkMixin):
    @cached_property
    def rotations(self) -> defaultdict[str, Rotation]:
        """The rotation of each fair queue."""
        return defaultdict(Rotation)

    def ack_and_claim(
        self,
        acks: Sequence[Ack],
        round_: ClaimRound,
        *,
        logs: Mapping[Lease, JSON] | None = None,
        demands: Sequence[Demand],
        limited: Sequence[str] = (),
        limited_demand: LimitedDemand | None = None,
        from_start: bool = False,
        now: datetime,
    ) -> tuple[list[AckResult | None], Claimed]:
        bookmarks: dict[str, Bookmark] = defaultdict(Bookmark) if from_start else self._bookmarks
        lease = {"leased_by": round_.leased_by, "lease_until": round_.lease_until, "now": now}
        locked = None
        if limited_demand is not None:
            locked = _LimitedClaim(
                self.session, bookmarks, self.rotations, limited_demand, lease, from_start=from_start
            )
        started = time.monotonic()
        # The statement reports only job IDs, so it gets at most one ack per job.
        positions = {ack.lease.job_id: index for index, ack in enumerate(acks) if ack.is_simple}
        simple = [acks[index] for index in positions.values()]
        takes = {demand.queue: demand.take for demand in demands if demand.take > 0}
        used = {queue: bookmarks[queue] for queue in takes}
        begun = {queue: bookmarks[queue] for queue in limited}
        for bookmark in (*used.values(), *begun.values()):
            bookmark.begin_claim(now)
        claim = {**lease, "queues": list(takes), "takes": list(takes.values()), **_get_marks(used)}
        check = {"limited": list(limited), "now": now, **_get_marks(begun)} if limited else None

        def operation(transaction: Transaction) -> list[Reply]:
            if locked:
                locked.lock(transaction)
            return [
                send_simple_acks(transaction, simple, logs, now=now) if simple else list,
                transaction.send("claim", claim) if takes else list,
                transaction.send("find_claimable", check) if check else list,
                locked.send(transaction) if locked else list,
            ]

        try:
            replies = atomically(self.session, operation, retry_lock_timeout=False)
        except StorageError as error:
            if not simple or (isinstance(error, Unavailable) and not (logs and isinstance(error, Contended))):
                raise
            simple = []  # An ack or a log may have been the cause.
            replies = atomically(self.session, operation, retry_lock_timeout=False)
        acked, claimed, checked, claimed_limited = replies
        results: list[AckResult | None] = [None] * len(acks)
        # Nobody is notified of the jobs that these release, because another claim follows.
        for job_id, applied in read_simple_acks(self.session, acked(), poke=None, now=now).items():
            results[positions[job_id]] = applied
        jobs = _read_claim(claimed(), takes, used, now) if takes else []
        claimable, entries = checked()[0] if check else ((), 0)
        for queue in limited:
            bookmarks[queue].add_scan(entries)
            bookmarks[queue].advance({}, has_more=queue in claimable, now=now)
        if locked:
            jobs += locked.finish(claimed_limited())
        duration_s = time.monotonic() - started
        for queue in (*takes, *limited, *([locked.queue] if locked else ())):
            bookmarks[queue].end_claim(duration_s)
        return results, Claimed(jobs=jobs, claimable=tuple(claimable))

    def find_first_priority(self, queue: str, *, now: datetime) -> int | None:
        bookmark = self._bookmarks[queue]
        params = {"queue": queue, "now": now, **mark_params({} if bookmark.passed else {queue: bookmark})}
        priority: int | None = self.session.run("find_first_priority", params)[0][0]
        return priority

    def find_key_backlog(self, queue: str, limits: Limits, *, local_limit: int, now: datetime) -> Backlog:
        wanted = LimitedDemand(demand=Demand(queue=queue, take=0), limits=limits, local_limit=local_limit)
        params = {**_limit_params(wanted, now), **floor_params(None), "now": now}
        empty = limits.get_key_room(running=0, spent=0, local_limit=local_limit)
        rows = self.session.run("count_due_by_key", params | {"limit": MAX_EXAMINED})
        if sum(count for _, count, _, _ in rows) >= MAX_EXAMINED:  # One key's jobs may hide the other keys.
            if self.session.run("has_key_index", params)[0][0]:
                rows = self.session.run(
                    "count_due_by_key_head", params | {"limit": MAX_EXAMINED, "size": empty.jobs}
                )
            else:
                rows = self.session.run("count_due_by_key", params | {"limit": None})
        rates: dict[str, int] = {}
        if limits.has_key_rates:
            rates = dict(self.session.run("find_key_rooms", params | {"keys": [key for key, *_ in rows]}))

        def get_room(key: str, running: int) -> Room:
            room = limits.get_key_room(running=running, spent=0, local_limit=local_limit)
            return room._replace(rate=int(rates.get(key, room.rate)))

        keys = ((key, Backlog(count=due, since=since), get_room(key, busy)) for key, due, since, busy in rows)
        return add_up(keys, empty)

    def debit_counters(self, debits: Sequence[tuple[str, int, int]], *, now: datetime) -> None:
        buckets, windows, amounts = map(list, zip(*debits, strict=True))
        self.session.run("debit_counters", {"buckets": buckets, "windows": windows, "amounts": amounts})


def lock_queue(transaction: Transaction, queue: str, limits: Limits, *, wait_ms: int | None) -> None:
    """Lock the queue, and then its rate limit's shared resource, against concurrent claims.

    Waiting for longer than ``wait_ms`` raises ``Contended``. With ``None``, only the statement timeout applies.
    """
    transaction.send("lock_queue", {"queue_lock": queue_lock(queue), **timeout_params(wait_ms)})
    if limits.rate is not None and limits.rate.resource is not None:
        transaction.send("lock_resource", {"resource_lock": resource_lock(limits.rate.resource)})


def _get_marks(bookmarks: Mapping[str, Bookmark]) -> dict[str, Any]:
    """Return the marks for a scan that does not look up the jobs of passed keys."""
    return mark_params({queue: bookmark for queue, bookmark in bookmarks.items() if not bookmark.passed})


def _read_claim(
    rows: Rows, takes: Mapping[str, int], bookmarks: Mapping[str, Bookmark], now: datetime
) -> list[Job]:
    """Return the jobs claimed from queues without limits in the order to start them, and advance the bookmarks."""
    jobs, (entries,) = _split(rows)
    by_queue: dict[str, list[Job]] = {queue: [] for queue in takes}
    for job in jobs:
        by_queue[job.queue].append(job)
    for queue, claimed in by_queue.items():
        bookmarks[queue].add_scan(entries - len(jobs))
        bookmarks[queue].advance(_find_last(claimed), has_more=len(claimed) == takes[queue], now=now)
    return [job for claimed in by_queue.values() for job in claimed]


class _LimitedClaim:
    """A claim from one queue with limits, under its lock."""

    def __init__(
        self,
        session: Session,
        bookmarks: Mapping[str, Bookmark],
        rotations: Mapping[str, Rotation],
        wanted: LimitedDemand,
        lease: Params,
        *,
        from_start: bool,
    ) -> None:
        self._session, self._limits, self._now = session, wanted.limits, lease["now"]
        self.queue = wanted.demand.queue
        self._bookmark = bookmarks[self.queue]
        self._bookmark.has_key_rates = wanted.limits.has_key_rates
        self._bookmark.begin_claim(self._now)
        self._throttled: Reply = list  # The passed keys that were at their rate limit in the last try.
        self._take = wanted.demand.take
        self._width = max(self._take, 1) * WIDTH_FACTOR
        self._params = {**lease, **_limit_params(wanted, self._now)}
        self._rotation = rotations[self.queue] if wanted.limits.fair else None
        self._may_share_search = not from_start
        self._search: Reply | None = None  # The search for the next keys in the last try.
        if self._rotation:
            self._rotation.check_index(session, self._params)

    def lock(self, transaction: Transaction) -> None:
        # Inside a caller's transaction, the lock timeout would remain in effect after this call.
        wait_ms = None if self._session.is_joined() else MAX_WAIT_MS
        lock_queue(transaction, self.queue, self._limits, wait_ms=wait_ms)

    def send(self, transaction: Transaction) -> Reply:
        params = {**self._params, **mark_params({self.queue: self._bookmark})}
        params |= {"take": self._take, "width": self._width, "passed": list(self._bookmark.passed)}
        if self._limits.partition is None:
            return transaction.send("claim_limited", params)
        if self._bookmark.passed:
            name = "find_passed_per_key" if self._limits.has_key_rates else "find_passed"
            self._throttled = transaction.send(name, params | floor_params(self._bookmark.get_floor()))
        extra = NO_TURNS
        if self._rotation:
            self._search, extra = self._rotation.prepare(
                transaction, params, may_share=self._may_share_search, use_floor=self._bookmark.has_dead_rows
            )
        return transaction.send("claim_partitioned", params | extra)

    def finish(self, rows: Rows) -> list[Job]:
        """Return the claimed jobs. While keys at their limit fill the scanned rows, claim again after them."""

        def claim_again(transaction: Transaction) -> Reply:
            if self._rotation:
                self._rotation.discard_search()
            self.lock(transaction)
            return self.send(transaction)

        jobs: list[Job] = []
        # The leases are not renewed until this returns. The next claim continues from the bookmark.
        deadline = time.monotonic() + (self._params["lease_until"] - self._now).total_seconds() / 3
        with suppress(Contended):  # What has been committed must reach the caller.
            if self._needs_new_search(rows):
                rows = atomically(self._session, claim_again, retry_lock_timeout=False)()
            for tries in itertools.count(1):
                marks = dict(self._bookmark.marks)
                if not self._read(rows, jobs) or time.monotonic() > deadline:
                    break
                if tries == 2:  # Finding every key is expensive, so it is not the first resort.
                    self._skip_passed_keys()
                elif self._bookmark.marks == marks:  # No mark can pass jobs without a ready_at.
                    self._width *= WIDTH_GROWTH
                else:
                    self._width = max(min(self._width * WIDTH_GROWTH, MAX_WIDTH), self._width)
                rows = atomically(self._session, claim_again, retry_lock_timeout=False)()
        return jobs

    def _needs_new_search(self, rows: Rows) -> bool:
        """Return whether a fair claim got no jobs because its search was used up, or began above a waiting job."""
        if self._rotation is None or any(row[0] is not None for row in rows):
            return False
        _, (_, admitted, *_, priority, ready_at, job_id, is_missed) = _split(rows)
        if is_missed:
            self._rotation.floor = Floor.below(priority, ready_at, job_id, now=self._now)
        return bool(is_missed) or (self._search is None and admitted > 0)

    def _read(self, rows: Rows, jobs: list[Job]) -> bool:
        """Add the claimed jobs to ``jobs``, and return whether a longer scan might have found more."""
        claimed, (entries, admitted, *scan) = _split(rows)
        jobs += claimed
        self._take -= len(claimed)
        self._bookmark.add_scan(entries - len(claimed), live=self._width)
        if self._limits.partition is None:
            self._bookmark.advance(_find_last(claimed), has_more=len(claimed) == admitted, now=self._now)
            return False
        if not admitted:
            return False
        has_more, priorities, ready_ats, ids, passed, *first = scan[:8]
        if first[0] is not None:
            self._bookmark.lower_floor(Floor.below(*first, now=self._now))
        self._bookmark.passed = list(set(passed).union(*(keys for row in self._throttled() for keys in row)))
        last = dict(zip(priorities, zip(ready_ats, ids, strict=True), strict=True)) if priorities else {}
        self._bookmark.advance(last, has_more=has_more, now=self._now)
        if self._rotation:
            turns, candidates, *front, _ = scan[8:]
            if front[0] is not None:
                self._rotation.floor = Floor.below(*front, now=self._now)
            self._rotation.advance(
                self._search, orjson.loads(turns or "[]"), candidates, {job.id for job in claimed}
            )
            if not has_more and not self._bookmark.passed:
                self._rotation.restart()
        if is_blocked := bool(has_more and len(claimed) < admitted):
            self._bookmark.add_cost(ROUND_TRIP_COST + self._width * ROW_COST)
        return is_blocked

    def _skip_passed_keys(self) -> None:
        """Move the marks past the whole backlog of the passed keys, if the queue has an index of its keys."""
        params = {"passed": list(self._bookmark.passed), **floor_params(self._bookmark.get_floor())}
        name = "skip_passed_per_key" if self._limits.has_key_rates else "skip_passed"
        rows = self._session.run(name, self._params | params)
        self._bookmark.move_to({priority: (ready_at, job_id) for priority, ready_at, job_id, *_ in rows})
        key_count, self._bookmark.passed = rows[0][3:] if rows else (0, self._bookmark.passed)
        self._bookmark.add_cost(ROUND_TRIP_COST + key_count * ROW_COST)


def rate_params(queue: str, rate: Rate | None, now: datetime) -> dict[str, Any]:
    """Return the parameters that describe a queue's rate limit."""
    params: dict[str, Any] = {**_NO_RATE, "queue": queue}
    if rate:
        window = window_start(now, rate.period_s)
        params |= {"bucket": rate.bucket(queue), "allowed": rate.allowed, "estimate": rate.estimate}
        params |= {"window": window, "first_window": window - rate.period_s, "last_window": window}
        params["overlap"] = window_overlap(now, rate.period_s)
    if rate and rate.strict:
        slices = Slices(rate, queue, now)
        params |= {"slice_prefix": slices.slice_prefix, "slice": slices.slice}
        params |= {"mirror": slices.mirror, "mirror_offset": slices.mirror_offset}
        params["first_slice"], params["last_slice"] = slices.slice_range
        params["first_window"], params["last_window"] = slices.window_range
    return params


def _limit_params(wanted: LimitedDemand, now: datetime) -> dict[str, Any]:
    """Return the parameters of ``_admit.sql``, and those that describe a partition."""
    queue, limits = wanted.demand.queue, wanted.limits
    params = rate_params(queue, limits.rate, now)
    params |= {"global_limit": limits.queue_limit, "is_per_key": limits.has_key_rates}
    if partition := limits.partition:
        params |= {"field": partition.column, "key": partition.key, "index": index_name(queue, partition)}
        params |= {"per_key": limits.get_key_limit(wanted.local_limit), "is_fair": limits.fair}
    return params


def _split(rows: Rows) -> tuple[list[Job], tuple[Any, ...]]:
    """Return the claimed jobs in claim order, and the other columns of the row without a job."""
    width = len(JOB_COLUMNS)
    jobs = [Job(*row[:width]) for row in rows if row[0] is not None]
    jobs.sort(key=lambda job: (job.priority, job.ready_at or EARLIEST, job.id))
    [summary] = [row[width:] for row in rows if row[0] is None]
    return jobs, summary


def _find_last(jobs: Sequence[Job]) -> Positions:
    return {job.priority: (job.ready_at, job.id) for job in jobs}
