"""Requests that exceed the RPC size limit are split, or rejected before they have any effect."""

from __future__ import annotations

import pytest

from django_belay.contract.job import NewJob
from django_belay.db.outbox import table
from django_belay.exceptions import StorageError
from django_belay.storage.base import JobFilter
from django_belay.storage.base.writes import Enqueue, Entry
from django_belay.storage.journal.rpc import connection
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.frames import MAX_VALUES, TooMuch, encode_frame
from django_belay.testing.clock import SimClock


@pytest.fixture(autouse=True)
def small_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "REQUEST_BYTES", 4000)


def make_jobs(count: int, size: int) -> list[NewJob]:
    return [NewJob(kind=f"k{number}", input={"text": "x" * size}) for number in range(count)]


@pytest.mark.parametrize("is_reserved", [False, True])
def test_large_insert_is_split_and_keeps_its_order(
    remote_store: RemoteStore, clock: SimClock, is_reserved: bool
) -> None:
    jobs, now = make_jobs(50, 300), clock.now()
    if is_reserved:
        ids = remote_store.reserve_ids(50, now=now)
        inserted = remote_store.insert_reserved(jobs, ids, now=now)
    else:
        inserted = remote_store.insert_jobs(jobs, now=now)
    kinds = {job.id: job.kind for job in remote_store.list_jobs(JobFilter(), limit=99)}
    assert [kinds[result.job_id] for result in inserted] == [job.kind for job in jobs]
    assert len(kinds) == 50


def test_oversized_job_is_rejected(remote_store: RemoteStore, clock: SimClock) -> None:
    with pytest.raises(StorageError, match="bytes, but the limit is 4,000"):
        remote_store.insert_jobs(make_jobs(1, 4000), now=clock.now())


def test_oversized_workflow_is_rejected_up_front(monkeypatch: pytest.MonkeyPatch) -> None:
    """The insert may be deferred until after a commit, when it is too late to roll back."""
    monkeypatch.setattr(table, "MAX_BODY_BYTES", 4000)
    table.encode(Entry("", 0, Enqueue(make_jobs(2, 300), workflow_id="w")))
    with pytest.raises(StorageError, match="bytes, but the limit is 4,000"):
        table.encode(Entry("", 0, Enqueue(make_jobs(50, 300), workflow_id="w")))


def test_frame_with_too_many_values_is_not_sent() -> None:
    with pytest.raises(TooMuch, match="values"):
        encode_frame([0] * (MAX_VALUES + 1), limit=2**31)
