"""Helpers that ``test_claim.py`` shares with other test modules."""

from __future__ import annotations

from datetime import datetime, timedelta

from django_belay.contract.admission import Limits
from django_belay.contract.job import Job
from django_belay.storage.base import ClaimRound, Demand, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import claim_under_limits

TTL = timedelta(seconds=30)


def make_round(now: datetime, name: str = "node:1:1") -> ClaimRound:
    return ClaimRound(leased_by=name, lease_until=now + TTL)


def claim_limited(
    store: Storage,
    clock: SimClock,
    limits: Limits,
    *,
    take: int = 100,
    local_limit: int = 10,
    queue: str = "q",
) -> list[Job]:
    return claim_under_limits(
        store,
        make_round(clock.now()),
        demand=Demand(queue=queue, take=take),
        limits=limits,
        local_limit=local_limit,
        now=clock.now(),
    )
