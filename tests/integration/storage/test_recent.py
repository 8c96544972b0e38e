"""Statistics on recent outcomes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Outcome, Succeeded
from django_belay.queries import recent
from django_belay.queries.recent import SLOTS, recent_outcomes
from django_belay.storage.base import Ack, ClaimRound, Demand
from tests.behaviour.operations import claim_unlimited
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
DONE = Succeeded(b"null")
FAILED = Failed(error={"error": "x"})


def run(queue: str, outcome: Outcome, *, ago: timedelta) -> None:
    """Create a job that finished ``ago`` before ``NOW``."""
    at, store = NOW - ago, storage()
    store.insert_jobs([NewJob(kind="k", queue=queue, input={})], now=at)
    round_ = ClaimRound(leased_by="tests:1:1", lease_until=at + HOUR)
    [job] = claim_unlimited(store, round_, demands=[Demand(queue=queue, take=1)], now=at).jobs
    store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=at)


def test_outcomes_are_counted_by_queue_and_time() -> None:
    for ago in (0, 1, 59):
        run("a", DONE, ago=timedelta(minutes=ago))
    run("a", FAILED, ago=timedelta(minutes=29))
    run("b", FAILED, ago=timedelta(minutes=61))
    stats = recent_outcomes(now=NOW, within=HOUR)
    assert list(stats.queues) == ["a"]
    outcomes = stats.queues["a"]
    assert (outcomes.succeeded[0], outcomes.succeeded[-1], sum(outcomes.succeeded)) == (1, 2, 3)
    assert (outcomes.failed[SLOTS // 2], sum(outcomes.failed)) == (1, 1)
    assert round(stats.covered / HOUR, 3) == 1


def test_outcome_limit_shortens_the_covered_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_OUTCOMES", 3)
    for ago in (1, 2, 3, 4, 5):
        run("a", DONE, ago=timedelta(minutes=ago))
    run("a", FAILED, ago=timedelta(minutes=2))
    run("a", FAILED, ago=timedelta(minutes=40))
    stats = recent_outcomes(now=NOW, within=HOUR)
    assert round(stats.covered.total_seconds()) == 180
    outcomes = stats.queues["a"]
    assert (sum(outcomes.succeeded), sum(outcomes.failed)) == (3, 1)


def test_no_outcomes() -> None:
    stats = recent_outcomes(now=NOW, within=HOUR)
    assert (dict(stats.queues), stats.covered) == ({}, HOUR)
