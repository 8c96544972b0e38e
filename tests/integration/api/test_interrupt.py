"""Each interface stores the request of ``cancel(interrupt=True)`` for the worker."""

import pytest
from django.core.management import call_command
from django.db import transaction

from django_belay import bulk, client
from django_belay.batches import Batch
from django_belay.contract.actions import Cancel
from django_belay.contract.job import NewJob
from django_belay.records.reserved import INTERRUPT_SCOPE
from django_belay.storage.journal.rpc.codec import build_codec
from tests.app import jobs
from tests.integration.manual_worker import claim, storage

pytestmark = pytest.mark.django_db(transaction=True)


def requested():
    return {int(signal.name.partition(":")[0]) for signal in storage().list_signals(INTERRUPT_SCOPE)}


@pytest.mark.parametrize(
    "cancel",
    [
        lambda job: job.cancel(interrupt=True),
        lambda job: client.cancel(job.id, interrupt=True),
        lambda job: list(bulk.cancel(bulk.where(ids=[job.id]), interrupt=True)),
        lambda job: call_command("belay_jobs", "cancel", str(job.id), "--interrupt"),
    ],
)
def test_pending_cancellation_can_be_escalated(cancel):
    job = jobs.echo.enqueue(1)
    claim()
    job.cancel()
    assert requested() == set()
    cancel(job)
    job.cancel()
    assert requested() == {job.id}


def test_tree_is_interrupted_only_if_the_transaction_commits():
    job = jobs.echo.enqueue(1)
    [parent] = claim()
    [child] = storage().insert_jobs([NewJob(kind="k", parent_id=job.id)], now=parent.started_at)
    claim()
    for join in {False, storage().capabilities.transactional_enqueue}:
        with transaction.atomic():
            job.cancel(tree=True, interrupt=True, join=join)
            transaction.set_rollback(True)
    assert requested() == set()
    with transaction.atomic():
        job.cancel(tree=True, interrupt=True, join=storage().capabilities.transactional_enqueue)
    assert requested() == {job.id, child.job_id}


def test_batch_is_interrupted():
    batch = Batch()
    batch.add(jobs.echo, 1)
    handle = batch.enqueue()
    [member] = claim()
    handle.cancel(interrupt=True)
    assert requested() == {member.id}


def test_released_format_changes_only_for_an_interruption():
    codec = build_codec(Cancel, where="test")
    for action, data in ((Cancel(), ["", False]), (Cancel(interrupt=True), ["", False, True])):
        assert codec.to_json(action) == data
        assert codec.from_json(data) == action
