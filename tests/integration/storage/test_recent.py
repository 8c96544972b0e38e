"""What ended and what was spent lately, as both storages tell it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from django_belay.contract import envelope
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Outcome, Succeeded
from django_belay.inspection import recent
from django_belay.inspection.recent import SLOTS, Spender, recent_outcomes, recent_spend, recent_spenders
from django_belay.storage.base import Ack, ClaimRound, Demand, NewStep
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
DONE = Succeeded(b"null")
FAILED = Failed(error={"error": "x"})


def run(
    queue: str, outcome: Outcome, *, ago: timedelta, kind: str = "k", step: NewStep | None = None
) -> None:
    """A job that ended some time ago, perhaps after a step."""
    at, store = NOW - ago, storage()
    store.insert_jobs([NewJob(kind=kind, queue=queue, input={})], now=at)
    round_ = ClaimRound(leased_by="tests:1:1", lease_until=at + HOUR)
    [job] = store.claim(round_, demands=[Demand(queue=queue, take=1)], now=at).jobs
    if step is not None:
        store.put_step(job.id, step, now=at)
    store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=at)


def paid(usd_micros: int, tokens: int = 0) -> NewStep:
    return NewStep(name="s", value=envelope.encode(None), usd_micros=usd_micros, tokens=tokens)


def test_ends_are_counted_by_queue_outcome_and_time() -> None:
    for ago in (0, 1, 59):
        run("a", DONE, ago=timedelta(minutes=ago))
    run("a", FAILED, ago=timedelta(minutes=29))
    run("b", FAILED, ago=timedelta(minutes=61))
    found = recent_outcomes(now=NOW, within=HOUR)
    assert list(found.queues) == ["a"]
    ends = found.queues["a"]
    assert (ends.succeeded[0], ends.succeeded[-1], sum(ends.succeeded)) == (1, 2, 3)
    assert (ends.failed[SLOTS // 2], sum(ends.failed), ends.failures) == (1, 1, 1)
    assert round(found.covered / HOUR, 3) == 1


def test_where_too_many_ended_the_slots_cover_what_was_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_OUTCOMES", 3)
    for ago in (1, 2, 3, 4, 5):
        run("a", DONE, ago=timedelta(minutes=ago))
    run("a", FAILED, ago=timedelta(minutes=2))
    run("a", FAILED, ago=timedelta(minutes=40))
    found = recent_outcomes(now=NOW, within=HOUR)
    assert round(found.covered.total_seconds()) == 180
    ends = found.queues["a"]
    assert (sum(ends.succeeded), sum(ends.failed), ends.failures) == (3, 1, 2)


def test_nothing_ended() -> None:
    found = recent_outcomes(now=NOW, within=HOUR)
    assert (dict(found.queues), found.covered) == ({}, HOUR)


def test_spend_is_told_by_the_hour_and_by_kind() -> None:
    run("a", DONE, ago=timedelta(minutes=5), kind="cheap", step=paid(10))
    run("a", FAILED, ago=timedelta(minutes=50), kind="dear", step=paid(70, tokens=3))
    run("a", DONE, ago=timedelta(hours=3, minutes=5), kind="old", step=paid(500))
    run("a", DONE, ago=timedelta(minutes=5), kind="free", step=paid(0))
    run("a", DONE, ago=timedelta(hours=30), step=paid(9000))
    found = recent_spend(now=NOW, hours=24)
    assert (found.usd_micros[-1], found.usd_micros[-4], sum(found.usd_micros)) == (80, 500, 580)
    assert sum(found.tokens) == 3
    assert found.covered == 24 * HOUR
    assert recent_spenders(now=NOW, within=HOUR) == [Spender("dear", 70, 3), Spender("cheap", 10, 0)]


def test_spend_says_how_far_it_reaches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_STEPS", 2)
    for ago in (1, 2, 3):
        run("a", DONE, ago=timedelta(hours=ago), step=paid(10))
    found = recent_spend(now=NOW, hours=24)
    assert sum(found.usd_micros) == 20
    assert round(found.covered / HOUR, 3) == 2
