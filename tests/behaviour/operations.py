"""Shortcuts for inserting, claiming and acking jobs in storage tests."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

from django_belay.contract.admission import Limits
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.names import job_scope, read_scopes
from django_belay.contract.outcome import Awaiting, Outcome, Succeeded
from django_belay.records.reserved import SERIAL_KEY
from django_belay.storage.base import Ack, AckResult, Claimed, ClaimRound, Demand, LimitedDemand, Storage
from django_belay.testing.clock import SimClock

LEASE_TTL = timedelta(seconds=30)

_rounds = itertools.count(1)


def add(store: Storage, clock: SimClock, count: int = 1, **fields: Any) -> list[int]:
    """Insert ``count`` identical jobs and return their IDs."""
    jobs = [NewJob(**{"kind": "k", **fields}) for _ in range(count)]
    return [inserted.job_id for inserted in store.insert_jobs(jobs, now=clock.now())]


def add_serial(store: Storage, clock: SimClock, key: str, count: int = 1, **fields: Any) -> list[int]:
    return add(store, clock, count, state="held", meta={SERIAL_KEY: key}, **fields)


def claim_unlimited(
    store: Storage,
    round_: ClaimRound,
    *,
    demands: Sequence[Demand],
    limited: Sequence[str] = (),
    now: datetime,
) -> Claimed:
    """Claim from the beginning of queues without limits, and check the ``limited`` ones for due jobs."""
    return store.ack_and_claim([], round_, demands=demands, limited=limited, from_start=True, now=now)[1]


def claim_under_limits(
    store: Storage, round_: ClaimRound, *, demand: Demand, limits: Limits, local_limit: int, now: datetime
) -> list[Job]:
    """Claim from the beginning of one limited queue."""
    wanted = LimitedDemand(demand=demand, limits=limits, local_limit=local_limit)
    return store.ack_and_claim([], round_, demands=[], limited_demand=wanted, from_start=True, now=now)[
        1
    ].jobs


def claim(store: Storage, clock: SimClock, count: int = 100, *, queue: str = "default") -> list[Job]:
    """Claim up to ``count`` jobs in a new claim round and return them sorted by ID."""
    now = clock.now()
    round_ = ClaimRound(leased_by=f"node:1:{next(_rounds)}", lease_until=now + LEASE_TTL)
    claimed = claim_unlimited(store, round_, demands=[Demand(queue=queue, take=count)], now=now)
    return sorted(claimed.jobs, key=lambda job: job.id)


def claim_one(store: Storage, clock: SimClock, *, queue: str = "default") -> Job:
    [job] = claim(store, clock, 1, queue=queue)
    return job


def add_running(store: Storage, clock: SimClock, count: int = 1, **fields: Any) -> list[Job]:
    """Insert and claim ``count`` identical jobs."""
    ids = add(store, clock, count, **{"queue": "running", **fields})
    jobs = claim(store, clock, count, queue=fields.get("queue", "running"))
    assert [job.id for job in jobs] == ids
    return jobs


def make_ack(job: Job, outcome: Outcome | None = None, *enqueue: NewJob) -> Ack:
    return Ack(lease=Lease.from_job(job), outcome=outcome or Succeeded(), enqueue=enqueue)


def ack_job(store: Storage, clock: SimClock, job: Job, outcome: Outcome | None = None) -> AckResult:
    return store.ack(make_ack(job, outcome), now=clock.now())


def make_awaiting(
    job: Job,
    name: str = "go",
    *,
    scope: str | None = None,
    deadline: datetime | None = None,
    newer_than: datetime | None = None,
) -> Awaiting:
    """Return an outcome that parks the job until the signal arrives in any of the job's scopes."""
    return Awaiting(
        scope=job_scope(job.id) if scope is None else scope,
        name=name,
        read_scopes=read_scopes(job.id, job.workflow_id, scope),
        deadline=deadline,
        newer_than=newer_than,
    )


def get_states(store: Storage, ids: list[int]) -> list[str]:
    return [store.get_job(job_id).state for job_id in ids]
