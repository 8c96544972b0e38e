"""A claim that cannot be written leaves its jobs available."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_belay.contract.admission import Limits, Partition
from django_belay.exceptions import JournalFull
from django_belay.storage.base import ClaimRound, Demand, LimitedDemand
from django_belay.storage.journal.files import filesystem
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add, claim


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Simulate a full disk until ``undo()`` is called."""
    monkeypatch.setattr(filesystem, "_CACHE_TTL_S", 0.0)
    monkeypatch.setattr(filesystem.os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=9, f_frsize=4096))
    return monkeypatch


def test_claim_can_be_repeated_after_a_full_disk(
    journal_store: JournalStore, clock: SimClock, request: pytest.FixtureRequest
) -> None:
    ids = add(journal_store, clock, 2) + add(journal_store, clock, 2, priority=1)
    full_disk = request.getfixturevalue("full_disk")
    for _ in range(2):
        with pytest.raises(JournalFull):
            claim(journal_store, clock)
    full_disk.undo()
    assert [job.id for job in claim(journal_store, clock)] == ids


def test_limited_claim_can_be_repeated_after_a_full_disk(
    journal_store: JournalStore, clock: SimClock, request: pytest.FixtureRequest
) -> None:
    ids = [job_id for tenant in "aab" for job_id in add(journal_store, clock, input={"tenant": tenant})]
    limits = Limits(partition=Partition(column="input", key="tenant"))
    now = clock.now()
    round_ = ClaimRound(leased_by="n:1:1", lease_until=now + timedelta(minutes=1))

    def claim_limited() -> list[int]:
        wanted = LimitedDemand(demand=Demand(queue="default", take=9), limits=limits, local_limit=9)
        jobs = journal_store.claim_limited(round_, wanted, now=now)
        return [job.id for job in jobs]

    full_disk = request.getfixturevalue("full_disk")
    with pytest.raises(JournalFull):
        claim_limited()
    full_disk.undo()
    assert claim_limited() == ids
