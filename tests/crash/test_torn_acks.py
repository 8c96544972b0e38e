"""An ack and the jobs that it enqueues are atomic across a power cut."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Outcome, Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand, JobFilter, Storage
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.payloads import Payload, encode_payload
from django_belay.storage.journal.format.record import OVERHEAD_BYTES
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions

pytestmark = pytest.mark.merge

OPTIONS = OwnerOptions(durability="write", validated_filesystem=True)
NOW = datetime(2026, 6, 1, tzinfo=UTC)


def snapshot(store: Storage) -> tuple[object, ...]:
    """Return the first job's state and result, and the states of its follow-up jobs."""
    [first] = store.list_jobs(JobFilter(kind="first"), limit=10)
    following = store.list_jobs(JobFilter(kind="following"), limit=10)
    return first.state, first.result, [job.state for job in following]


def record_sizes(monkeypatch: pytest.MonkeyPatch, sizes: list[int]) -> None:
    submit = Journal.submit

    def record_and_submit(journal: Journal, items: Sequence[Payload], **options: bool) -> int:
        sizes.extend(len(encode_payload(item)[2]) + OVERHEAD_BYTES for item in items)
        return submit(journal, items, **options)

    monkeypatch.setattr(Journal, "submit", record_and_submit)


def truncated_copies(journal_dir: JournalDirectory, sizes: list[int]) -> Iterator[JournalDirectory]:
    """Yield one copy of the store per trailing record, truncated just before that record."""
    [tail] = (journal_dir.store / "epochs").glob("e-*/segments/*.tay")
    end = tail.stat().st_size - sum(sizes)
    for number in range(len(sizes)):
        copy = JournalDirectory(journal_dir.directory.with_name(f"cut-{number}"))
        shutil.copytree(journal_dir.directory, copy.directory)
        with (copy.directory / tail.relative_to(journal_dir.directory)).open("r+b") as file:
            file.truncate(end + sum(sizes[:number]))
        yield copy


@pytest.mark.first_case
@pytest.mark.parametrize("outcome", [Succeeded(b'"done"'), Succeeded()], ids=["result", "no result"])
@pytest.mark.parametrize("count", [1, 3])
def test_ack_with_follow_up_jobs_is_atomic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcome: Outcome, count: int
) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    sizes: list[int] = []
    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        store = owner.storage
        store.insert_jobs([NewJob(kind="first")], now=NOW)
        round_ = ClaimRound(leased_by="node:1:1", lease_until=NOW + timedelta(seconds=30))
        [job] = store.claim(round_, demands=[Demand(queue="default", take=1)], now=NOW).jobs
        before = snapshot(store)
        record_sizes(monkeypatch, sizes)
        store.ack(
            Ack(lease=Lease.from_job(job), outcome=outcome, enqueue=(NewJob(kind="following"),) * count),
            now=NOW,
        )
        after = snapshot(store)
    assert after == ("succeeded", getattr(outcome, "result", None), ["ready"] * count)
    assert sizes
    for copy in truncated_copies(journal_dir, list(sizes)):
        with Owner.open(copy, OPTIONS, now=NOW) as owner:
            assert snapshot(owner.storage) == before
