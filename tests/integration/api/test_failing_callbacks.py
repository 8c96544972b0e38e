"""What happens to a transaction's operations when one of its ``on_commit()`` callbacks raises."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from django.db import transaction

from django_belay import approvals, client, job, signals
from django_belay.deferred import JoiningDeferred, Probe
from django_belay.exceptions import StillDeferred
from django_belay.testing import drain
from django_belay.workflows import Workflow
from tests.app import jobs

pytestmark = pytest.mark.django_db(transaction=True)


def send_mail(error: type[BaseException] = ConnectionError) -> None:
    raise error


@contextmanager
def failing_commit(error: type[BaseException] = ConnectionError) -> Iterator[None]:
    with pytest.raises(error), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: send_mail(error))
        yield


@job(kind="callbacks.wait")
def wait(ctx, event: str) -> None:
    if event == "signal":
        ctx.wait_signal("go")
    elif event == "message":
        ctx.receive()
    else:
        approvals.request("Refund the order?", timeout=3600)


@pytest.mark.parametrize("error", [ConnectionError, SystemExit])
def test_actions_are_applied_in_order(error) -> None:
    handle = jobs.echo.enqueue(1)
    with failing_commit(error):
        results = [handle.reschedule("1h"), client.move(handle.id, priority=3), handle.freeze()]
        transaction.on_commit(lambda: pytest.fail("Django skips the project's other callbacks."))
        results += [handle.cancel(), client.erase_payload(handle.id)]
    assert [result.get().done for result in results] == [True] * 5
    assert handle.refresh().state == "cancelled"


@pytest.mark.parametrize("event", ["signal", "message", "approval"])
def test_waiting_job_is_woken(event: str) -> None:
    handle = wait.enqueue(event)
    drain()
    assert handle.refresh().state == "awaiting"
    with failing_commit():
        if event == "signal":
            handle.signal("go")
        elif event == "message":
            handle.send(1)
        else:
            approvals.approve(handle.id, by="clerk")
    assert handle.refresh().state == "ready"


@pytest.mark.postgres
def test_joined_cancellation_is_reported() -> None:
    handle, states = jobs.echo.enqueue(1), []

    def receiver(state, **_) -> None:
        states.append(state)

    signals.job_finished.connect(receiver)
    try:
        with failing_commit():
            handle.cancel(join=True)
    finally:
        signals.job_finished.disconnect(receiver)
    assert states == ["cancelled"]


@pytest.mark.postgres
def test_workflow_is_cancelled_but_not_retried(caplog) -> None:
    workflow = Workflow()
    workflow.add("only", jobs.echo, {"value": 1})
    handle = workflow.enqueue()
    with failing_commit():
        cancelled = handle.cancel()
        handle.retry_failed(cancelled=True)
    assert client.get_row(cancelled.get()[0].job_id).state == "cancelled"
    assert "Skipped retrying workflow" in caplog.text


@pytest.mark.postgres
def test_actions_that_start_work_are_skipped_and_logged(caplog) -> None:
    handle = jobs.echo.enqueue(1)
    with failing_commit():
        skipped = [handle.retry(), handle.unfreeze(), handle.reschedule(0), jobs.echo.enqueue_on_commit(2)]
        handle.cancel()
    assert handle.refresh().state == "cancelled"
    assert [text.split()[1] for text in caplog.messages if text.startswith("Skipped")] == [
        "retrying",
        "unfreezing",
        "rescheduling",
        "enqueueing",
    ]
    for result in skipped:
        with pytest.raises(StillDeferred, match="callback"):
            result.get()


@pytest.mark.postgres
def test_actions_keep_their_place_among_callbacks(caplog) -> None:
    handle, states = jobs.echo.enqueue(1), []
    with pytest.raises(ConnectionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(send_mail, robust=True)
        for action in (handle.cancel, handle.retry, handle.freeze):
            transaction.on_commit(lambda: states.append(handle.refresh().state))
            action()
        transaction.on_commit(send_mail)
        handle.cancel()
    assert [*states, handle.refresh().state] == ["ready", "cancelled", "ready", "cancelled"]
    assert "Skipped" not in caplog.text


def test_rolled_back_actions_are_neither_applied_nor_logged(caplog) -> None:
    kept, cancelled = jobs.echo.enqueue(1), jobs.echo.enqueue(2)

    def roll_back() -> None:
        with transaction.atomic():
            transaction.on_commit(send_mail)
            kept.retry()
            kept.cancel()
            transaction.set_rollback(True)

    roll_back()
    with failing_commit():
        roll_back()
        with transaction.atomic():
            cancelled.cancel()
        roll_back()
    assert (kept.refresh().state, cancelled.refresh().state) == ("ready", "cancelled")
    assert "Skipped" not in caplog.text


def test_rollback_frees_the_callbacks_at_once() -> None:
    """That is how the Celery bridge notices a rollback."""
    with transaction.atomic():
        reference = weakref.ref(JoiningDeferred.until_commit(list, using="default", description=""))
        transaction.on_commit(send_mail)
        jobs.echo.enqueue_on_commit(1)
        transaction.set_rollback(True)
    assert reference() is None


def test_pending_callbacks_stay_as_the_project_added_them() -> None:
    handles = [jobs.echo.enqueue(str(number)) for number in range(4)]
    with pytest.raises(ConnectionError), transaction.atomic():  # noqa: PT012
        for handle in handles[:2]:
            handle.cancel()
        transaction.on_commit(send_mail)
        for handle in handles[2:]:
            handle.cancel()
        assert (set(), send_mail, False) in transaction.get_connection().run_on_commit
    assert {handle.refresh().state for handle in handles} == {"cancelled"}


@pytest.mark.postgres
def test_nothing_is_applied_if_a_probe_rejects_the_commit() -> None:
    handle = jobs.echo.enqueue(1)
    with pytest.raises(ConnectionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(Probe(send_mail))
        handle.cancel()
    assert handle.refresh().state == "ready"
