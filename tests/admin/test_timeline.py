"""The job page shows what happened once, in order and in readable form."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django import forms
from django.urls import reverse

from django_belay import Chunk, Workflow, _actions, approvals, client, job, queues, step
from django_belay.admin.detail import queries
from django_belay.storage.base import ClaimRound, Demand
from django_belay.testing import drain
from tests.admin.detail_helpers import in_order, read
from tests.admin.helpers import page_text, run_action, user_with
from tests.admin.timeline_helpers import read_timeline
from tests.app import jobs
from tests.behaviour.operations import claim_under_limits
from tests.integration.manual_worker import claim, storage
from tests.project_kind import User

pytestmark = [pytest.mark.django_db, pytest.mark.release]


class RefundForm(forms.Form):
    amount = forms.DecimalField()
    on = forms.DateField()
    clerk = forms.ModelChoiceField(User.objects.all())


@step
def review() -> bool:
    return approvals.request("Refund?", form=RefundForm).approved


@job(kind="timeline.refund")
def refund(is_nested: bool = False) -> bool:
    return review() if is_nested else approvals.request("Refund?", form=RefundForm).approved


@job(kind="timeline.flaky", max_attempts=1)
def flaky(ctx) -> None:
    ctx.step("prepare", int)
    if ctx.attempt == 1:
        raise ConnectionError("the bank is down")
    ctx.step("pay", int)


@job(kind="timeline.chat")
def chat(ctx, turns: int = 0) -> None:
    for turn in range(turns, turns + 2):
        message = ctx.receive()
        ctx.reply(message, message.payload.upper())
        ctx.publish({"turns": turn + 1})
    ctx.continue_as_new(turns=turns + 2)


def approve_in_admin(browser, user: User, job_id: int) -> str:
    drain()
    [request] = approvals.pending(job_id)
    answer = {"belay-job": job_id, "belay-request": request.id, "belay-decision": "approve"}
    data = {"belay-comment": "Jane asked", "amount": "12.50", "on": "2026-07-21", "clerk": user.pk}
    assert browser.post(reverse("admin:belay_approval_changelist"), answer | data).status_code == 302
    drain()
    return request.id


@pytest.mark.parametrize("is_nested", [False, True])
def test_answer_is_shown_once_with_plain_values(admin_client, admin_user, viewer, is_nested):
    job_id = refund.enqueue(is_nested).id
    call = approve_in_admin(admin_client, admin_user, job_id)
    text = read_timeline(admin_client, job_id)
    assert text.count("“Refund?”") == 2, text  # The request and its answer.
    for shown in (
        text,
        *(read(admin_client, job_id, "value", of="step", name=p + call) for p in ("$answer:", "")),
    ):
        assert in_order(
            shown, '"amount": "12.50"', '"on": "2026-07-21"', f'"{User._meta.label} {admin_user.pk}"'
        )
        assert "$" not in shown
    text = read_timeline(viewer, job_id)
    assert f"admin : Request {call} was approved" in text
    assert "Jane" not in text
    assert "12.50" not in text
    client.erase_payload(job_id)
    text = read(admin_client, job_id)
    assert "Jane" not in text
    assert f"admin : Approved request {call}" in text


def test_approval_is_not_repeated_across_pages(admin_client, admin_user, monkeypatch):
    job_id = refund.enqueue().id
    approve_in_admin(admin_client, admin_user, job_id)
    monkeypatch.setattr(queries, "STEPS_PER_PAGE", 1)
    text = "".join(read_timeline(admin_client, job_id, back=back) for back in range(5))
    assert text.count("“Refund?”") == 2, text
    assert "$" not in text


def test_retry_precedes_the_run_that_it_caused(admin_client, monkeypatch):
    job_id = flaky.enqueue().id
    drain(raise_failures=False)
    execute = _actions.execute
    monkeypatch.setattr(
        _actions, "execute", lambda *args: (list(execute(*args)), drain())[0]
    )  # A fast worker.
    run_action(admin_client, "retry", job_id)
    assert in_order(
        read_timeline(admin_client, job_id), "Attempt 1 failed", "Retried.", "Step pay", "Succeeded"
    )


@pytest.mark.parametrize("in_admin", [False, True])
def test_cancellation_precedes_its_retry(admin_client, belay_clock, in_admin):
    handle = flaky.using(max_attempts=2).enqueue()
    drain(raise_failures=False)
    belay_clock.advance(1)
    handle.cancel("By mistake")
    belay_clock.advance(3600)
    run_action(admin_client, "retry", handle.id) if in_admin else handle.retry()
    belay_clock.advance(1)
    drain()
    text = read_timeline(admin_client, handle.id)
    assert in_order(
        text, "Attempt 1 failed", "Job cancelled By mistake", "Retried." * in_admin, "Step pay"
    ), text


def test_retried_workflow(admin_client, belay_clock):
    flow = Workflow("payout")
    flow.add("notify", jobs.echo, 1, deps=[flow.add("pay", flaky)])
    handle = flow.enqueue()
    drain(raise_failures=False)
    belay_clock.advance(7200)
    handle.retry_failed()
    belay_clock.advance(2)
    drain()
    pay, notify = handle.job("pay").id, handle.job("notify").id
    assert in_order(
        read_timeline(admin_client, notify), "Queued 2 h", "A dependency did not succeed", "Succeeded"
    )
    for page in (
        page_text(admin_client.get(reverse("admin:belay_job_workflow"), {"id": handle.id})),
        read(admin_client, pay, "tree"),
        read(admin_client, pay).partition("Queue default")[0],
    ):
        assert "2 h" in page  # From its first start to its finish.


def test_messages_and_published_value(admin_client, viewer, belay_clock):
    handle = chat.using(unique="chat:7").enqueue()
    handle.send("first")
    drain()
    for text in "second", "third", "fourth":
        belay_clock.advance(1)
        chat.using(unique="chat:7").send(text, input={}) if text == "third" else handle.send(text)
    assert in_order(
        read(admin_client, handle.id),
        'Published value {"turns": 1}', "3 unread messages", '"second"', '"third"', '"fourth"',
        "Timeline", 'Received a message "first"', 'Replied to a message "FIRST"',
    )  # fmt: skip
    hidden = read(viewer, handle.id)
    assert "Received a message" in hidden
    assert not [text for text in ('"first"', "FIRST", "second", "turns") if text in hidden]
    handle.cancel()
    assert "3 unread messages" in read(admin_client, handle.id)  # They are kept for a retry.
    successor = chat.using(unique="chat:7").enqueue()
    assert "2 unread messages" in read(admin_client, handle.id)
    assert in_order(read(admin_client, successor.id), "1 unread message", '"third"')


def test_continuation(admin_client):
    handle = chat.enqueue()
    for text in "first", "second":
        handle.send(text)
    drain()
    handle.send("third")
    latest = handle.refresh().job.id
    old, new = read(admin_client, handle.id), read(admin_client, latest)
    assert f"Latest continuation {latest}" in old
    assert "unread" not in old
    assert in_order(new, f"Continuation of {handle.id}", 'Published value {"turns": 2}', "1 unread message")
    assert "$" not in (old + new).replace(f"$job:{handle.id}", "")


def test_unread_messages_are_bounded(admin_client, monkeypatch):
    monkeypatch.setattr("django_belay.admin.detail.messages.MAX_UNREAD", 2)
    handle = chat.enqueue()
    for text in "x" * 10_000, "second", "third":
        handle.send(text)
    text = read(admin_client, handle.id)
    assert in_order(text, "2+ unread messages", "KB Show full value", '"second"')
    assert "third" not in text


@pytest.mark.parametrize(
    ("options", "expected", "is_per_key"),
    [
        ({"global_limit": 1}, "concurrency limit of 1", False),
        ({"global_limit": 1, "partition": ("input", "value")}, "concurrency limit of 1", True),
        ({"limit": 1, "partition": ("input", "value")}, "concurrency limit of 1", True),
        ({"rate": {"allowed": 1, "period": 60}}, "rate limit of 1 per 60 s", False),
        ({"rate": {"allowed": 1, "period": 60, "strict": True}}, "rate limit of 1 per 60 s", False),
        ({"rate": {"allowed": 1, "period": 60, "per_key": True}, "partition": ("input", "value")}, "rate limit of 1 per 60 s", True),
    ],
)  # fmt: skip
def test_status_names_the_limit_that_holds_a_job_back(viewer, belay_clock, options, expected, is_per_key):
    # Other modules define chunk jobs for the default queue, and a slot holds a whole chunk.
    limits, echo = queues.put("limited", **options).effective.limits, jobs.echo.using(queue="limited")
    echo.enqueue(1)
    assert "Waiting for a worker" in read(viewer, echo.using(priority=1).enqueue(1).id)
    now = belay_clock.now()
    round_ = ClaimRound(leased_by="tests:1:1", lease_until=now + timedelta(seconds=30))
    assert claim_under_limits(
        storage(), round_, demand=Demand(queue="limited", take=1), limits=limits, local_limit=1, now=now
    )
    same, other = (read(viewer, echo.enqueue(value).id) for value in (1, 2))
    assert expected in same
    assert "Waiting for a worker" not in same
    assert ("Waiting for a worker" in other) == is_per_key


def test_job_in_a_paused_queue_is_not_waiting_for_a_worker(viewer):
    queues.pause("default")
    text = read(viewer, jobs.echo.enqueue(1).id)
    assert "The queue is paused" in text
    assert "Waiting for a worker" not in text


def test_dismissed_failure(admin_client, viewer):
    job_id = flaky.enqueue().id
    drain(raise_failures=False)
    assert "Retry Dismiss" in read(admin_client, job_id)
    client.dismiss(job_id)
    assert "The failure was dismissed" in read(viewer, job_id)
    assert "Dismiss" not in read(admin_client, job_id)


def test_only_an_approver_is_offered_to_end_a_request(admin_client):
    job_id = refund.enqueue().id
    drain()
    assert "Run now" in read(admin_client, job_id)
    assert "Run now" not in read(user_with("view_job", "reschedule_job"), job_id)


@job(kind="timeline.chunked", queue="timeline-chunks", chunk=Chunk(size=2, gather=0))
def chunked(items: list[dict]) -> None:
    pass


def test_a_chunk_takes_one_slot_of_a_partition(viewer, belay_clock):
    queues.put("timeline-chunks", limit=1, partition=("meta", "tenant"))
    ids = [client.enqueue_job("timeline.chunked", {}, meta={"tenant": "a"}).id for _ in range(3)]
    for is_full in False, True:
        claim("timeline-chunks", take=1, now=belay_clock.now())
        assert ("concurrency limit of 2" in read(viewer, ids[-1])) == is_full
