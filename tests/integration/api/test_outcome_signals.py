"""``job_finished`` for jobs that finish outside an attempt."""

import io
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import call_command
from django.db import transaction

from django_belay import Workflow, bulk, client
from django_belay._api.run_signals import project_hooks
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed
from django_belay.engine.hooks import StoredOutcome
from django_belay.signals import job_finished
from django_belay.storage.base import Ack
from django_belay.testing import drain
from tests.app import jobs
from tests.integration import manual_worker

pytestmark = pytest.mark.django_db

CANCEL = {
    "client": client.cancel,
    "bulk": lambda job_id: list(bulk.cancel(bulk.where(ids=[job_id]))),
    "bulk tree": lambda job_id: list(bulk.cancel(bulk.where(ids=[job_id]), tree=True)),
    "command": lambda job_id: call_command("belay_jobs", "cancel", str(job_id), stdout=io.StringIO()),
}


@pytest.fixture
def finished():
    received = []

    def receive(job, state, outcome, **kwargs):
        received.append((job.wf_name or job.id, state, outcome))

    job_finished.connect(receive)
    yield received
    job_finished.disconnect(receive)


def cancelled(*names):
    return [(name, "cancelled", "cancelled") for name in names]


def enqueue_workflow(**deps):
    """Enqueue a workflow of one-letter members, and return its handle and their ids."""
    flow = Workflow("flow")
    for name, names in deps.items():
        flow.add(name, jobs.echo.using(max_attempts=1), {"value": 1}, deps=list(names))
    handle = flow.enqueue()
    return handle, {row.wf_name: row.id for row in manual_worker.storage().workflow_jobs(handle.id)}


@pytest.mark.first_case
@pytest.mark.parametrize("method", CANCEL)
def test_cancellation_reports_the_job_and_its_dependents_once(finished, method):
    _, ids = enqueue_workflow(a="", b="", c="ab", d="c", e="b")
    CANCEL[method](ids["a"])
    client.cancel(ids["a"])
    assert finished == cancelled(*"acd")
    CANCEL[method](ids["b"])
    assert finished == cancelled(*"acdbe")


def test_tree_cancellation_reports_children_but_not_a_running_parent(finished):
    parent = jobs.echo.enqueue(1)
    manual_worker.claim()
    [child] = manual_worker.storage().insert_jobs(
        [NewJob(kind="k", parent_id=parent.id)], now=datetime.now(UTC)
    )
    parent.cancel(tree=True)
    assert finished == cancelled(child.job_id)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("join", [False, pytest.param(True, marks=pytest.mark.postgres)])
def test_cancellation_is_reported_after_the_commit(finished, join):
    handle = jobs.echo.enqueue(1)
    for rollback in (True, False):
        with transaction.atomic():
            handle.cancel(join=join)
            assert finished == []
            transaction.set_rollback(rollback)
    assert finished == cancelled(handle.id)


def test_dependent_of_two_failures_in_one_ack_group_is_reported_once(finished):
    enqueue_workflow(a="", b="", c="ab")
    claimed = manual_worker.claim()
    acks = [Ack(lease=Lease.from_job(job), outcome=Failed(error={"error": "no"})) for job in claimed]
    results = manual_worker.storage().ack_group(acks, now=datetime.now(UTC))
    for job, ack, result in zip(claimed, acks, results, strict=True):
        project_hooks().job_finished(job, StoredOutcome.from_ack(ack, result), 1.0)
    assert sorted(finished) == [("a", "failed", "failed"), ("b", "failed", "failed"), *cancelled("c")]


def test_reclaim_reports_the_stored_state(finished, belay_clock):
    enqueue_workflow(a="", b="a")
    retried, unwanted = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    manual_worker.claim(now=belay_clock.now())
    unwanted.cancel()
    belay_clock.advance(31)
    drain()
    expected = [("a", "failed", "failed"), (retried.id, "ready", "retry"), *cancelled("b", unwanted.id)]
    assert sorted(finished, key=str) == sorted(expected, key=str)


@pytest.mark.django_db(transaction=True)
def test_sweeper_command_reports_a_reclaim(finished):
    earlier = datetime.now(UTC) - timedelta(minutes=1)
    [job] = manual_worker.storage().insert_jobs([NewJob(kind="k", max_attempts=1)], now=earlier)
    manual_worker.claim(now=earlier)
    call_command("belay_sweeper", stdout=io.StringIO())
    assert finished == [(job.job_id, "failed", "failed")]


def test_nothing_is_read_or_awaited_without_receivers(monkeypatch):
    assert not project_hooks().wants_outcome(jobs.echo.kind)
    handle, reads = jobs.echo.enqueue(1), []
    monkeypatch.setattr("django_belay._api.outcome_signals.task_listeners", {})
    monkeypatch.setattr("django_belay._api.outcome_signals.storage_for_client", lambda: reads.append(1))
    assert handle.cancel().done
    assert reads == []


def test_workflow_cancellation_reports_each_member_once(finished):
    handle, _ = enqueue_workflow(a="", b="a")
    handle.cancel()
    assert finished == cancelled(*"ab")
