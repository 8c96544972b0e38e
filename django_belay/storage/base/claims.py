"""Claim jobs, and renew or reclaim their leases (§6)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Protocol, TypeAlias

from django_belay.contract.admission import Limits
from django_belay.contract.job import JSON, Job, Lease, LeaseKey, NewJob
from django_belay.contract.state import State
from django_belay.records.reserved import copy_meta
from django_belay.records.tags import inherit_tags
from django_belay.storage.base.acks import Ack, AckResult
from django_belay.storage.base.backlog import Backlog
from django_belay.storage.base.declarations import local, read, write

Backoff: TypeAlias = Callable[[int], timedelta]
#: A function that takes a failed job's ID and kind, and returns the jobs to enqueue along with the failure.
FollowUps: TypeAlias = Callable[[int, str], Sequence[NewJob]]
#: A function that takes the ID and kind of a job whose lease has expired, and may return an ack to store instead of its failure.
Rescue: TypeAlias = Callable[[int, str], Ack | None]


def no_follow_ups(_job_id: int, _kind: str) -> Sequence[NewJob]:
    return ()


def no_rescue(_job_id: int, _kind: str) -> Ack | None:
    return None


def inherit_meta(follow_ups: Sequence[NewJob], meta: JSON) -> list[NewJob]:
    """Add a failed job's meta to its follow-ups. Their own keys take precedence."""
    inherited = copy_meta(meta) if isinstance(meta, dict) else {}
    return [replace(job, meta=inherit_tags({**inherited, **job.meta}, meta)) for job in follow_ups]


@dataclass(slots=True, kw_only=True, frozen=True)
class Demand:
    """The maximum number of jobs to claim from a queue."""

    queue: str
    take: int


@dataclass(slots=True, kw_only=True, frozen=True)
class LimitedDemand:
    """A demand on a queue with limits.

    In a partitioned queue without ``global_limit``, ``local_limit`` caps the running jobs per key, unless the
    queue is fair.
    """

    demand: Demand
    limits: Limits
    local_limit: int


@dataclass(slots=True, kw_only=True, frozen=True)
class ClaimRound:
    """The lease holder and expiry given to every job in one claim. ``leased_by`` is unique per round."""

    leased_by: str
    lease_until: datetime


@dataclass(slots=True, kw_only=True, frozen=True)
class Claimed:
    """The claimed jobs, and the names of limited queues that have due jobs."""

    jobs: list[Job] = field(default_factory=list)
    claimable: tuple[str, ...] = ()


@dataclass(slots=True, kw_only=True, frozen=True)
class Renewal:
    """The leases that were renewed and the leases that are definitely lost.

    A lease is in neither set if its row was locked, for example by its own ack. Renew it again later.
    """

    renewed: frozenset[LeaseKey]
    lost: frozenset[LeaseKey]


@dataclass(slots=True, kw_only=True, frozen=True)
class Reclaimed:
    """A job whose expired lease was reclaimed."""

    job_id: int
    kind: str
    leased_by: str | None
    state: State


class ClaimStorage(Protocol):
    @local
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
        """Write acks and then claim jobs, in as few commits as possible (§6).

        A backend may leave any ack unwritten, for example because it is stale or its job is locked. Its
        result is then ``None``. Send those acks, or all of them if this call raises, through ``ack_group()``.

        Args:
            logs: The logs to store with the acks. An ack is written with its log or not at all, and a log that
                can't be stored doesn't prevent the claim.
            demands: The jobs to claim from queues without limits, in this order.
            limited: Queues to check for due jobs, without claiming any.
            limited_demand: The jobs to claim from one limited queue, under its lock. They are debited from its
                rate limit.
            from_start: Scan each queue from its beginning. Otherwise, a backend may resume where the previous
                call stopped, and so overlook a job that became ready at an earlier position for a bounded time.

        Raises:
            Contended: Another transaction held the limited queue's lock for too long.
        """

    @read()
    def find_first_priority(self, queue: str, *, now: datetime) -> int | None:
        """Return the highest priority, which is the lowest number, among a queue's due jobs.

        Like ``ack_and_claim()``, it may overlook a job for a bounded time.
        """

    @read()
    def find_key_backlog(self, queue: str, limits: Limits, *, local_limit: int, now: datetime) -> Backlog:
        """Return the due jobs of a partitioned queue that the limits of their own keys have room for, and those limits.

        The count may be a lower bound if thousands of partition keys have due jobs.
        """

    @read()
    def find_claimed(self, rounds: Sequence[ClaimRound]) -> list[Lease]:
        """Return the leases from these rounds that have not been renewed, ordered by job ID.

        This recovers a claim that was committed but whose response was lost.
        """

    @write(repeatable=True)
    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        """Extend the leases that are still held, and report those that are lost (§6)."""

    @local
    def reclaim_expired(
        self,
        *,
        now: datetime,
        backoff: Backoff,
        follow_ups: FollowUps = no_follow_ups,
        rescue: Rescue = no_rescue,
        limit: int = 200,
    ) -> list[Reclaimed]:
        """Reclaim up to ``limit`` expired leases and settle the affected workflows (§6).

        If a job fails as a result, insert its follow-ups in the same transaction, with that job's meta.
        Call ``rescue`` first, outside any transaction, at least for the jobs that would fail.
        Log and skip any job that cannot be reclaimed.
        """

    def debit_counters(self, debits: Sequence[tuple[str, int, int]], *, now: datetime) -> None:
        """Atomically add to distinct rate limit counters, each given as its bucket, its window and an amount.

        A negative amount is a refund (§6).
        """
