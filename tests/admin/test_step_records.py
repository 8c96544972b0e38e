"""The job detail page describes the records of ``@step`` calls and approvals."""

from __future__ import annotations

from contextlib import suppress

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import Cost, approvals, client, job, patched, step
from django_belay.exceptions import SignalTimeout
from django_belay.models import Step
from django_belay.testing import drain
from tests.admin.detail_helpers import HOSTILE, in_order, read

pytestmark = pytest.mark.django_db


@step(max_attempts=2, backoff=[60])
def charge() -> None:
    raise ConnectionError("declined by https://shop:hunter2@bank.invalid")


@step(cost=Cost(usd="0.40"))
def quote(is_valid: bool):
    return "the quote" if is_valid else object()


@job(kind="records.checkout", max_attempts=1)
def checkout() -> None:
    patched("fees")
    quote(True)
    with suppress(ConnectionError):
        charge()
    quote(False)


@job(kind="records.ask")
def ask() -> None:
    for timeout in None, 60, 60:
        approvals.request(f"Ship? {HOSTILE}", timeout=timeout)


@pytest.mark.release
def test_step_records(admin_client, viewer, belay_clock):
    handle = checkout.enqueue()
    drain()
    assert "to retry step charge#2" in read(viewer, handle.id)
    belay_clock.advance(3600)
    drain()
    text = read(admin_client, handle.id)
    assert in_order(
        text,
        "Patch fees : using the new code",
        '"the quote"',
        "Attempt 1 of step charge#2 failed",
        "Step charge#2 failed and the job continued ConnectionError: declined",
        "Step quote#3 ran, but its result could not be stored $0.40",
    )
    full = read(admin_client, handle.id, "value", of="step", name="$failed:charge#2")
    for shown in text, full, str(handle.steps()), str([row.decoded_value for row in Step.objects.all()]):
        assert "declined" in shown
        assert "hunter2" not in shown
        assert "$call" not in shown
    assert "declined" not in read(viewer, handle.id)
    client.erase_payload(handle.id)
    assert "declined" not in read(admin_client, handle.id)


@pytest.mark.release
def test_approval_records(admin_client, viewer, belay_clock):
    job_id = ask.enqueue().id
    for answer, status in (approvals.approve, "#1 with no timeout"), (approvals.reject, "#2 until"):
        drain()
        assert f"Waiting for approval approval{status}" in read(viewer, job_id)
        answer(job_id, by="finance", request_id=f"approval{status[:2]}")
    drain()
    belay_clock.advance(60)
    drain()
    text = read(admin_client, job_id)
    assert in_order(text, "“Ship? <script>", "” was approved", "finance", "” was rejected", "” timed out")
    assert in_order(read(viewer, job_id), "#1 was approved", "#2 was rejected", "#3 timed out")
    assert not [noise for noise in ("Internal step", "signal approval", "Step approval") if noise in text]
    assert not [payload for payload in ("Ship?", "finance") if payload in read(viewer, job_id)]


@job(kind="records.listen", max_attempts=1)
def listen(ctx) -> None:
    ctx.first(message=ctx.receive, idle=lambda: ctx.sleep("idle", 600))
    with suppress(SignalTimeout):
        ctx.receive(timeout=0)
    with transaction.atomic():
        ctx.step("save", lambda: Group.objects.create(name="saved").name, cost=Cost(usd="0.25"))
    ctx.step("ask", str, cost=lambda value: 1 / 0)


def test_message_race_and_cost_records(admin_client):
    handle = listen.enqueue()
    drain()
    handle.send("hello")
    drain(raise_failures=False)
    text = read(admin_client, handle.id)
    assert in_order(
        text,
        "Stopped sleeping before",
        'Received a message "hello"',
        "Timed out waiting for a message",
        "Charged for step save $0.25",
        "The cost of step ask could not be computed",
    )
    for wrong in "signal $message", "Sleeping until", "could not be stored":
        assert wrong not in text
