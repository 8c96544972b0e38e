"""Generate a journal with many finished jobs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, ClaimRound, Demand
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.definition import define_job
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.store.store import JournalStore

KIND = "shop.send_receipt"
_BATCH = 50


def make_history(path: Path, *, core: int, extended: int) -> None:
    """Create a store of jobs that succeeded within the last hour.

    Core jobs are written directly as records. Extended jobs have metadata and go through ``JournalStore``.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    now = datetime.now(UTC)
    begin = now - timedelta(hours=1)
    create_store(
        str(path), now_ms=_ms(begin), retention=INFINITY, durability="write", validated_filesystem=True
    )
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    journal = open_journal(str(path), options)
    for start in range(0, core, _BATCH):
        journal.append(list(_job_records(journal, range(start, min(start + _BATCH, core)), _ms(begin))))
    journal.close()
    store = JournalStore(open_journal(str(path), options), now=now)
    _run_extended_jobs(store, extended)
    store.close()


def _job_records(journal: Journal, numbers: range, begin_ms: int) -> Iterator[Payload]:
    """Yield the records that the store would write to insert, claim and complete each job."""
    for order, number in enumerate(numbers, start=journal.state.next_order):
        at = begin_ms + number // 1000
        job_id = (((at - 1_577_836_800_000) << 12) + number % 1000).to_bytes(8) + os.urandom(8)
        args = {"order_id": number, "note": "thanks"}
        definition = define_job(worker_key=KIND, args=args, max_attempts=5)
        yield Inserted(job_id=job_id, at=at, definition=definition, eligible_at=at, availability_order=order)
        yield Started(job_id=job_id, expected_revision=1, at=at, attempt=1, cycle_token=1)
        yield Finished(
            job_id=job_id, expected_revision=2, at=at, diagnostic=None, disposition=0,
            execution_token=2, next_attempt=None, next_due_at=None, outcome=0,
        )  # fmt: skip
        yield ResultRecorded(job_id=job_id, expected_revision=3, at=at, result={"sent": number})


def _run_extended_jobs(store: JournalStore, jobs: int) -> None:
    for start in range(0, jobs, 500):
        now = datetime.now(UTC)
        new = [
            NewJob(kind=KIND, input={"order_id": number, "note": "thanks"}, meta={"tenant": number % 100})
            for number in range(start, min(start + 500, jobs))
        ]
        store.insert_jobs(new, now=now)
        round_ = ClaimRound(leased_by="history", lease_until=now + timedelta(minutes=1))
        claimed = store.claim(round_, demands=[Demand(queue="default", take=500)], now=now).jobs
        assert len(claimed) == len(new)
        acks = [Ack(lease=Lease.from_job(job), outcome=Succeeded(b'{"sent":true}')) for job in claimed]
        store.ack_group(acks, now=datetime.now(UTC))


def _ms(timestamp: datetime) -> int:
    return int(timestamp.timestamp() * 1000)
