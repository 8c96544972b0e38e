"""A job's pages say what became of a cancellation, a timeout, an old error and an answer."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from django.urls import reverse

from django_belay import approvals, client, conf, job, step
from django_belay.contract.outcome import Cancelled, Retried, Succeeded
from django_belay.exceptions import SignalTimeout
from django_belay.explanation.requests import label_point
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.reserved import Place, Trait, select
from django_belay.storage.base import NewStep
from django_belay.testing import drain, simulated_time
from tests.admin.detail_helpers import read
from tests.admin.helpers import act, insert, page_text, run_action, signed_state
from tests.admin.repair_helpers import buttons, job_page
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.manual_worker import ack, claim, run, storage

pytestmark = [pytest.mark.django_db, pytest.mark.release, pytest.mark.usefixtures("restore_registry")]

INBOX = "admin:belay_approval_changelist"


def time_out():
    with simulated_time() as clock:
        for _ in range(3):
            drain()
            clock.advance(61)


def read_both(user, job_id):
    wait_for_index()
    return read(user, job_id).partition("Timeline")[2], read(user, job_id, "history")


@pytest.mark.parametrize("action", ["cancel", "cancel_tree"])
def test_cancellation_that_comes_too_late(admin_client, action):
    job_id = insert()
    [running] = claim()
    wait_for_index()
    run_action(admin_client, action, job_id)
    for text in read_both(admin_client, job_id):
        assert "Cancellation requested." in text
        assert "Cancelled" not in text
    ack(running, Succeeded())
    for text in read_both(admin_client, job_id):
        assert "Cancellation requested, but too late." in text
        assert "Cancelled" not in text
    assert "it came too late to stop the job" in read(admin_client, job_id)


def test_cancellation_before_a_retry_was_not_late(admin_client):
    job_id = insert()
    [running] = claim()
    wait_for_index()
    run_action(admin_client, "cancel", job_id)
    ack(running, Cancelled(reason="cancel_requested"))
    client.retry(job_id)
    [running] = claim()
    client.cancel(job_id)
    ack(running, Succeeded())
    assert "too late" not in read_both(admin_client, job_id)[1]


@step
def note() -> None:
    pass


@step(undo=note)
def book() -> None:
    pass


def plain(ctx):
    note()
    ctx.wait_signal("paid", timeout=60)


def after_a_caught_timeout(ctx):
    try:
        ctx.wait_signal("hint", timeout=60)
    except SignalTimeout:
        note()
    ctx.wait_signal("paid", timeout=60)


def in_a_step(ctx):
    ctx.step("collect", lambda: ctx.wait_signal("paid", timeout=60))


def with_an_undo(ctx):
    book()
    ctx.wait_signal("paid", timeout=60)


def with_a_compensation(ctx):
    ctx.on_abort(note)
    plain(ctx)


def with_a_handler(ctx):
    try:
        plain(ctx)
    except SignalTimeout:
        note()
        raise


def for_a_message(ctx):
    note()
    ctx.receive(timeout=60)


LABELS = {
    "$await:paid:1": "“Wait for signal paid”",
    "$await:order:paid:2": "“Wait for signal order:paid #2”",
    "$await:$message:1": "“Wait for a message”",
    "$sleep:nap#2": "“Sleep nap#2”",
    "$spawn:pages": "“Spawn pages”",
}


def test_every_sort_of_fork_point_has_a_label():
    assert {point: label_point(point) for point in LABELS} == LABELS
    assert {name.partition(":")[0] + ":" for name in LABELS} == set(select(Place.STEP, Trait.FORK_POINT))


@pytest.mark.parametrize(
    ("function", "point"),
    [
        (plain, "$await:paid:1"),
        (after_a_caught_timeout, "$await:paid:1"),
        (in_a_step, "$await:paid:1"),
        (with_an_undo, "book#1"),
        (with_a_compensation, "$await:paid:1"),
        (with_a_handler, "$await:paid:1"),
        (for_a_message, "$await:$message:1"),
    ],
)
def test_timeout_leads_to_a_fork_that_waits_again(admin_client, function, point):
    handle = job(kind="outcomes.wait", max_attempts=1)(function).enqueue()
    time_out()
    assert handle.refresh().state == "failed"
    assert buttons(admin_client, handle.id)[0][0] == f"Fork from {LABELS.get(point, point)}"
    assert "$await" not in read(admin_client, handle.id).partition("All columns")[0]
    if function is plain:
        assert act(admin_client, "fork", ids=[handle.id]).context["form"]["step"].value() == point
    page = act(admin_client, "fork", ids=[handle.id], step=point)
    assert "$await" not in page_text(page)
    done = act(
        admin_client, "fork", run=signed_state(page), step=point, force=function is with_a_compensation
    )
    assert done.status_code == 302, page_text(done)
    drain()
    assert client.list_jobs(kind="outcomes.wait", limit=1)[0].state == "awaiting"


def test_parent_of_a_child_that_timed_out_is_not_retried(admin_client):
    child = job(kind="outcomes.wait", max_attempts=1)(plain)
    handle = job(kind="outcomes.parent", max_attempts=1)(lambda ctx: ctx.call(child)).enqueue()
    time_out()
    assert buttons(admin_client, handle.id)[0][0].startswith("Fork from")


def test_error_of_a_succeeded_job_is_not_red(admin_client):
    insert()
    run(Retried(ready_at=conf.clock().now(), error={"error": "flaky", "attempt": 1}))
    wait_for_index()
    url = reverse("admin:belay_job_changelist")
    assert b'class="belay-error"' in admin_client.get(url).content
    run(Succeeded())
    wait_for_index()
    page = admin_client.get(url)
    assert b'class="belay-error"' not in page.content
    assert "Earlier error: flaky" in page_text(page)


def test_last_activity_is_never_in_the_future(admin_client):
    job_id = insert()
    claim()
    storage().put_step(job_id, NewStep(name="a", value=b"1"), now=conf.clock().now() + timedelta(minutes=1))
    job_page(admin_client, job_id)
    assert "Last activity: 0 ms ago." in read(admin_client, job_id)


def test_signal_form_suggests_what_a_frozen_job_waits_for(admin_client):
    handle = job(kind="outcomes.wait")(plain).enqueue()
    drain()
    handle.freeze()
    wait_for_index()
    assert "Signals for the selected jobs: paid (1)" in page_text(
        act(admin_client, "signal", ids=[handle.id])
    )


def test_json_error_in_a_form_names_no_shell(admin_client):
    job_id = insert()
    wait_for_index()
    state = signed_state(act(admin_client, "steer", ids=[job_id]))
    text = page_text(act(admin_client, "steer", run=state, payload="stop"))
    assert "straight double quotes" in text
    assert "shell" not in text


async def ask_twice():
    await asyncio.gather(approvals.arequest("Legal?", timeout=60), approvals.arequest("Finance?", timeout=60))


def ask(admin_client, query=""):
    handle = job(kind="outcomes.ask")(ask_twice).enqueue()
    drain()
    wait_for_index()
    first = approvals.pending(handle.id)[0]
    data = {"belay-job": handle.id, "belay-request": first.id, "belay-decision": "approve"}
    url = reverse(INBOX) + query.format(handle.id)
    return handle, first.id, lambda: admin_client.post(url, data, follow=True)


@pytest.mark.parametrize("query", ["", "?job={}"])
def test_other_request_stays_in_view(admin_client, query):
    answer = ask(admin_client, query)[2]
    assert [card["prompt"] for card in answer().context["approvals"]] == ["Finance?"]


@pytest.mark.parametrize(
    ("happen", "reason"),
    [
        (
            lambda one, pk: approvals.approve(one.id, by="Jo", request_id=pk),
            "Jo has already approved this request.",
        ),
        (
            lambda one, pk: approvals.reject(one.id, by="Jo", request_id=pk),
            "Jo has already rejected this request.",
        ),
        (lambda one, pk: one.cancel(), "The job has already finished."),
        (lambda one, pk: time_out(), "The request has timed out."),
    ],
)
def test_late_answer_is_explained(admin_client, happen, reason):
    handle, request_id, answer = ask(admin_client)
    happen(handle, request_id)
    assert f"Your answer was not saved. {reason}" in page_text(answer())
