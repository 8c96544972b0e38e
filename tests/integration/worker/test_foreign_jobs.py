"""Rows in the Elixir SDK's form, run by a real worker in a thread, the event loop and a separate process."""

from __future__ import annotations

import pytest
from django.utils import timezone

from django_belay import Batch
from django_belay.contract.outcome import Snoozed
from django_belay.storage.base import NewStep
from django_belay.workflows import call_kind
from tests.app import isolated_jobs, worker_jobs
from tests.integration.manual_worker import ack, claim, storage
from tests.integration.workers import StartWorker, eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


def test_foreign_steps_and_batch_id_in_each_execution_mode(start_worker: StartWorker) -> None:
    functions = (worker_jobs.marks, isolated_jobs.uses_async_orm, isolated_jobs.runs_isolated)
    foreign = [function.enqueue(name="foreign") for function in functions]
    for row in claim("work"):
        storage().put_step(row.id, NewStep(name="$spawn:none", value=b"\x83j"), now=timezone.now())
        ack(row, Snoozed(until=timezone.now()))
    batches = [Batch(call_kind(each.kind, {"name": "end"}, queue="work")).enqueue() for each in functions]

    worker = start_worker()
    for batch in batches:
        assert batch.wait(timeout=30).is_successful
    eventually(lambda: all(f"Job {each.id} ({each.job.kind}) has step" in worker.log for each in foreign))
    eventually(lambda: all(each.refresh().job.attempt == 0 for each in foreign))
    assert [(each.job.state, each.job.errors) for each in foreign] == [("ready", [])] * 3
