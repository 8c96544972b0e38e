"""Batches. The completion job runs once all other jobs have finished, whatever their outcomes (§8.3)."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, connections
from django.test.utils import CaptureQueriesContext

from django_belay import batches
from django_belay.batches import ON_COMPLETE, Batch
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Cancelled, Failed, Succeeded
from django_belay.exceptions import InvalidInput, InvalidWorkflow, ResultTimeout
from django_belay.storage.base import Ack
from django_belay.workflows import call
from tests.app import jobs
from tests.integration.lookups import count
from tests.integration.manual_worker import ack, claim, storage

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)

FAILED = Failed(error={"error": "boom"})


def make_batch(count: int = 3, **options: Any) -> Batch:
    batch = Batch(jobs.summarise, **options)
    batch.add_many(jobs.plain, [{"number": n} for n in range(count)])
    return batch


def finish_ready(*outcomes: Any) -> list[str]:
    """Ack the ready jobs with these outcomes, repeating the last as needed, and return the jobs' names."""
    claimed = sorted(claim(take=100), key=lambda job: job.id)
    for position, job in enumerate(claimed):
        ack(job, outcomes[min(position, len(outcomes) - 1)])
    return [str(job.wf_name) for job in claimed]


def test_completion_job_waits_for_all_members() -> None:
    handle = make_batch(3).enqueue()
    first, second, third = claim()
    ack(first, Succeeded(b"7"))
    ack(second, FAILED)
    assert handle.on_complete.state == "held"
    assert handle.progress().on_complete == "held"
    ack(third, Cancelled(reason="enough"))
    assert handle.on_complete.state == "ready"
    progress = handle.progress()
    assert (progress.total, progress.succeeded, progress.failed, progress.cancelled) == (3, 1, 1, 1)
    assert (progress.done, progress.pending, progress.progress) == (3, 0, 1.0)
    assert progress.is_complete
    assert not progress.is_finished
    assert finish_ready(Succeeded()) == [ON_COMPLETE]
    assert handle.progress().is_finished
    assert handle.wait(timeout=0).is_finished
    assert handle.results() == {"0": 7}


def test_completion_job_receives_batch_id() -> None:
    handle = make_batch(1).enqueue()
    assert handle.on_complete.job.input == {"batch_id": handle.id}
    assert batches.get(handle.id).progress().total == 1
    plain = Batch(call(jobs.plain, 5)).enqueue()
    assert plain.on_complete.job.input == {"number": 5}
    explicit = Batch(call(jobs.summarise, "mine")).enqueue()
    assert explicit.on_complete.job.input == {"batch_id": "mine"}


def test_mixed_kinds_and_options() -> None:
    batch = Batch(name="mixed")
    assert batch.add(jobs.plain, 1) == 0
    assert batch.add(jobs.send_receipt.using(priority=-3), order_id=2) == 1
    handle = batch.enqueue()
    assert handle.id.startswith("mixed-")
    rows = [member.job for member in handle.jobs()]
    assert [(row.wf_name, row.queue, row.priority) for row in rows] == [
        ("0", "default", 0),
        ("1", "mail", -3),
    ]
    with pytest.raises(InvalidWorkflow, match="no member 'on_complete'"):
        _ = handle.on_complete
    assert handle.progress().on_complete is None


def test_empty_batch_completes_immediately() -> None:
    handle = Batch(jobs.summarise).enqueue()
    assert handle.on_complete.state == "ready"
    assert handle.progress().progress == 1.0
    with pytest.raises(InvalidWorkflow, match="no jobs"):
        Batch().enqueue()


def test_invalid_input_error_includes_index() -> None:
    batch = Batch(jobs.summarise)
    with pytest.raises(InvalidInput, match=r"inputs\[1\]"):
        batch.add_many(jobs.plain, [{"number": 1}, {"number": "x"}])
    with pytest.raises(InvalidInput, match=r"inputs\[0\].*dictionary"):
        batch.add_many(jobs.plain, [5])  # type: ignore[list-item]


def test_duplicate_job_rejects_batch() -> None:
    holder = jobs.once.enqueue(order_id=2)
    batch = Batch(jobs.summarise)
    batch.add_many(jobs.once, [{"order_id": 1}, {"order_id": 2}])
    with pytest.raises(InvalidWorkflow, match=f"held by job {holder.id}"):
        batch.enqueue()
    assert count() == 1


def test_cancelled_batch_runs_completion_job() -> None:
    handle = make_batch(3).enqueue()
    results = handle.cancel("stop")
    assert isinstance(results, list)
    assert len(results) == 3
    assert handle.progress().cancelled == 3
    assert handle.on_complete.refresh().state == "ready"
    handle.cancel(on_complete=True)
    assert handle.on_complete.state == "cancelled"


def test_retry_failed() -> None:
    handle = make_batch(3).enqueue()
    finish_ready(Succeeded(), FAILED)
    results = handle.retry_failed()
    assert isinstance(results, list)
    assert [result.state for result in results] == ["ready", "ready"]
    assert handle.progress().pending == 2


def test_wait_times_out() -> None:
    handle = make_batch(2).enqueue()
    with pytest.raises(ResultTimeout, match="3 of 3"):
        handle.wait(timeout=0)


def test_async_variants() -> None:
    async def main() -> None:
        handle = await make_batch(2).aenqueue()
        assert (await handle.aprogress()).total == 2
        assert len(await handle.acancel(on_complete=True)) == 3  # type: ignore[arg-type]

    async_to_sync(main)()


@committed
def test_concurrent_acks_release_completion_job_once() -> None:
    for _ in range(10):
        handle = make_batch(4).enqueue()
        claimed = claim()
        barrier = threading.Barrier(len(claimed))

        def run(job: Any, barrier: threading.Barrier = barrier) -> None:
            try:
                connection.ensure_connection()
                barrier.wait(20)
                storage().ack(Ack(lease=Lease.from_job(job), outcome=FAILED), now=datetime.now(UTC))
            finally:
                connections.close_all()

        threads = [threading.Thread(target=run, args=[job]) for job in claimed]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        assert [job.wf_name for job in claim()] == [ON_COMPLETE]
        handle.cancel(on_complete=True)


@pytest.mark.release
@pytest.mark.postgres
@pytest.mark.parametrize("outcome", [Succeeded(), FAILED], ids=["succeeded", "failed"])
def test_ack_in_large_batch_does_not_read_all_members(outcome: Any) -> None:
    make_batch(500).enqueue()
    with CaptureQueriesContext(connection) as queries:
        (job,) = claim(take=1)
        ack(job, outcome)
    # This fragment identifies workflow_members.sql, which reads all members.
    assert not [query for query in queries if "ELSE '{}' END" in query["sql"]]
