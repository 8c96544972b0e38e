"""Statistics on recent outcomes and spending."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from django_belay.contract import envelope
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Outcome, Succeeded
from django_belay.queries import recent
from django_belay.queries.recent import SLOTS, Spender, recent_outcomes, recent_spend, recent_spenders
from django_belay.storage.base import Ack, ClaimRound, Demand, NewStep
from tests.behaviour.operations import claim_unlimited
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
DONE = Succeeded(b"null")
FAILED = Failed(error={"error": "x"})


def run(
    queue: str, outcome: Outcome, *, ago: timedelta, kind: str = "k", step: NewStep | None = None
) -> None:
    """Create a job that finished ``ago`` before ``NOW``, optionally with a recorded step."""
    at, store = NOW - ago, storage()
    store.insert_jobs([NewJob(kind=kind, queue=queue, input={})], now=at)
    round_ = ClaimRound(leased_by="tests:1:1", lease_until=at + HOUR)
    [job] = claim_unlimited(store, round_, demands=[Demand(queue=queue, take=1)], now=at).jobs
    if step is not None:
        store.put_step(job.id, step, now=at)
    store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=at)


def paid(usd_micros: int, tokens: int = 0) -> NewStep:
    return NewStep(name="s", value=envelope.encode(None), usd_micros=usd_micros, tokens=tokens)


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


def test_spend_is_grouped_by_hour_and_kind() -> None:
    run("a", DONE, ago=timedelta(minutes=5), kind="cheap", step=paid(10))
    run("a", FAILED, ago=timedelta(minutes=50), kind="dear", step=paid(70, tokens=3))
    run("a", DONE, ago=timedelta(hours=3, minutes=5), kind="old", step=paid(500))
    run("a", DONE, ago=timedelta(minutes=5), kind="free", step=paid(0))
    run("a", DONE, ago=timedelta(hours=30), step=paid(9000))
    stats = recent_spend(now=NOW, hours=24)
    assert (stats.usd_micros[-1], stats.usd_micros[-4], sum(stats.usd_micros)) == (80, 500, 580)
    assert sum(stats.tokens) == 3
    assert stats.covered == 24 * HOUR
    assert recent_spenders(now=NOW, within=HOUR) == [Spender("dear", 70, 3), Spender("cheap", 10, 0)]


def test_step_limit_shortens_the_covered_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_STEPS", 2)
    for ago in (1, 2, 3):
        run("a", DONE, ago=timedelta(hours=ago), step=paid(10))
    stats = recent_spend(now=NOW, hours=24)
    assert sum(stats.usd_micros) == 20
    assert round(stats.covered / HOUR, 3) == 2
