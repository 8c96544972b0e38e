"""Listing jobs uses many short scans, so that searching a large journal doesn't block other requests."""

from __future__ import annotations

import pytest

from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.journal.store import read
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running


def test_scan_stops_at_its_budget(
    journal_store: JournalStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read, "_SCAN_BUDGET", 2 * (read._DISK_READ_COST + 1))
    jobs = add_running(journal_store, clock, 5)
    for job in jobs:
        ack_job(journal_store, clock, job)
    result = journal_store.scan_jobs(JobFilter(kind="none"), limit=9)
    assert result == read.ScanResult(jobs=[], before_id=jobs[3].id)


@pytest.mark.parametrize("storage", ["journal", "remote"])
@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        (JobFilter(), [5, 4, 3, 2, 1, 0]),
        (JobFilter(kind="odd"), [5, 3, 1]),
        (JobFilter(states=["succeeded"]), [3, 2, 1, 0]),
        (JobFilter(states=["ready"], kind="odd"), [5]),
        (JobFilter(kind="none"), []),
    ],
)
def test_listing_combines_multiple_scans(
    request: pytest.FixtureRequest, clock: SimClock, monkeypatch: pytest.MonkeyPatch,
    storage: str, jobs: JobFilter, expected: list[int],
) -> None:  # fmt: skip
    store: Storage = request.getfixturevalue(f"{storage}_store")
    monkeypatch.setattr(read, "_SCAN_BUDGET", 1)
    ids = []
    for number in range(6):
        kind = "odd" if number % 2 else "even"
        if number < 4:
            [job] = add_running(store, clock, kind=kind)
            ack_job(store, clock, job)
            ids.append(job.id)
        else:
            ids += add(store, clock, kind=kind)
    assert [ids.index(job.id) for job in store.list_jobs(jobs, limit=9)] == expected
    assert [ids.index(job.id) for job in store.list_jobs(jobs, limit=2)] == expected[:2]
