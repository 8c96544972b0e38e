"""Helpers that ``test_owner_kills.py`` shares with other test modules."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime

from django_belay.storage.base import JobFilter
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.store import JournalStore
from soak import reference_codec

from .owners import Client
from .waiting import wait_until


def wait_for_progress(clients: list[Client]) -> None:
    """Wait for two more operations per client, so that at least one was started after this call."""
    before = [client.done for client in clients]

    def have_progressed() -> bool:
        for client in clients:
            if client.error is not None:
                raise client.error
        return all(client.done >= done + 2 for client, done in zip(clients, before, strict=True))

    wait_until(have_progressed)


def open_store(journal_dir: JournalDirectory) -> JournalStore:
    options = JournalOptions(durability="write", validated_filesystem=True, lock_wait_s=20.0)
    return JournalStore(open_journal(str(journal_dir.store), options), now=datetime.now(UTC))


def assert_confirmed_writes(journal_dir: JournalDirectory, clients: list[Client]) -> None:
    """Assert that the store contains exactly the writes that were confirmed to the clients."""
    with closing(open_store(journal_dir)) as store:
        stored = {job.id: job for job in store.list_jobs(JobFilter(kind="k"), limit=10**6)}
        confirmed = [job_id for client in clients for job_id in client.confirmed.inserted]
        assert len(confirmed) == len(set(confirmed))
        assert set(stored) == set(confirmed)
        for client in clients:
            for job_id, result in client.confirmed.finished.items():
                assert stored[job_id].state == "succeeded"
                assert stored[job_id].attempt == 1
                assert stored[job_id].result == result
            events = store.list_events(client.own_job_id, limit=10**6)
            assert [event.payload for event in events] == [
                {"n": number} for number in client.confirmed.events
            ]
            assert store.get_job(client.own_job_id).spent_tokens == client.confirmed.tokens
            bucket = f"bucket-{client.number}"
            rows = [row for row in store.memory.table("rate").values() if row["bucket"] == bucket]
            assert sum(row["count"] for row in rows) == client.confirmed.debits
        following = store.list_jobs(JobFilter(kind="following"), limit=10**6)
        assert sorted(job.input["after"] for job in following) == sorted(
            job_id for client in clients for job_id in client.confirmed.followed
        )
        finished = [job_id for client in clients for job_id in client.confirmed.finished]
        assert {job_id for job_id, job in stored.items() if job.state == "succeeded"} == set(finished)
        count = len(stored) + len(following) + len(clients)
    contents = reference_codec.read_store(journal_dir.store)
    assert len(contents["jobs"]) + len(contents["extended"]) == count
