"""Claim and ack jobs on the client's connection, without running them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Awaiting, Outcome
from django_belay.db import storage_for_client
from django_belay.storage.base import Ack, AckResult, ClaimRound, Demand, Storage
from tests.behaviour.operations import claim_unlimited


def storage() -> Storage:
    """Return the storage backend that the client uses in this thread."""
    return storage_for_client().storage


def claim(queue: str = "default", *, take: int = 10, now: datetime | None = None) -> list[Job]:
    at = now or datetime.now(UTC)
    round_ = ClaimRound(leased_by="tests:1:1", lease_until=at + timedelta(seconds=30))
    return claim_unlimited(storage(), round_, demands=[Demand(queue=queue, take=take)], now=at).jobs


def ack(job: Job, outcome: Outcome) -> AckResult:
    """Record the outcome of a claimed job."""
    return storage().ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=datetime.now(UTC))


def run(outcome: Outcome, queue: str = "default") -> Job:
    """Claim the next job and ack it with ``outcome``."""
    (job,) = claim(queue, take=1)
    ack(job, outcome)
    return job


def park(name: str, queue: str = "default") -> Job:
    """Claim the next job and park it until it receives the signal ``name``."""
    (job,) = claim(queue, take=1)
    scope = f"job:{job.id}"
    ack(job, Awaiting(scope=scope, name=name, read_scopes=(scope,)))
    return job
