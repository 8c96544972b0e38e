"""What is too large for one request of a client: cut in parts, or refused before anything depends on it."""

from __future__ import annotations

import pytest

from django_belay.contract.job import NewJob
from django_belay.exceptions import StorageError
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc import client, connection
from django_belay.storage.journal.rpc.client import RemoteStore, check_workflow_size
from django_belay.storage.journal.rpc.frames import MAX_VALUES, TooMuch, encode_frame
from django_belay.testing.clock import SimClock


@pytest.fixture(autouse=True)
def small_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (connection, client):
        monkeypatch.setattr(module, "REQUEST_BYTES", 4000)


def jobs_of(count: int, size: int) -> list[NewJob]:
    return [NewJob(kind=f"k{number}", input={"text": "x" * size}) for number in range(count)]


@pytest.mark.parametrize("is_reserved", [False, True])
def test_any_number_of_jobs_is_inserted_in_its_order(
    remote_store: RemoteStore, clock: SimClock, is_reserved: bool
) -> None:
    jobs, now = jobs_of(50, 300), clock.now()
    if is_reserved:
        ids = remote_store.reserve_ids(50, now=now)
        inserted = remote_store.insert_reserved(jobs, ids, now=now)
    else:
        inserted = remote_store.insert_jobs(jobs, now=now)
    there = {job.id: job.kind for job in remote_store.list_jobs(JobFilter(), limit=99)}
    assert [there[one.job_id] for one in inserted] == [job.kind for job in jobs]
    assert len(there) == 50


def test_a_job_that_no_request_holds_is_refused(remote_store: RemoteStore, clock: SimClock) -> None:
    with pytest.raises(StorageError, match="too much to send at once"):
        remote_store.insert_jobs(jobs_of(1, 4000), now=clock.now())


def test_a_workflow_is_whole_or_refused_at_the_call(remote_store: RemoteStore, clock: SimClock) -> None:
    """A commit that it waited for could not be taken back."""
    now = clock.now()
    check_workflow_size(jobs_of(2, 300), workflow_id="w", now=now)
    with pytest.raises(StorageError, match="too much to send at once"):
        check_workflow_size(jobs_of(50, 300), workflow_id="w", now=now)


def test_more_values_than_an_owner_reads_are_not_sent() -> None:
    with pytest.raises(TooMuch, match="values"):
        encode_frame([0] * (MAX_VALUES + 1), limit=2**31)
