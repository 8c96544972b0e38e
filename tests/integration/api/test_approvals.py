"""A job waits for a person's decision."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django import forms
from django.contrib.auth.models import AnonymousUser, Group
from django.core.management import CommandError, call_command
from django.db import transaction
from django.http import QueryDict

from django_belay import approvals, client
from django_belay.exceptions import ApprovalNotPending, ConfigurationError, InvalidAnswer, InvalidInput
from django_belay.jobs import job
from django_belay.steps import patched, step
from django_belay.testing import drain
from tests.project_kind import User

pytestmark = pytest.mark.django_db

decisions: list[approvals.Decision] = []


@pytest.fixture(autouse=True)
def reset_decisions() -> Iterator[None]:
    yield
    decisions.clear()


class RefundForm(forms.Form):
    amount = forms.DecimalField(max_value=100)
    when = forms.DateTimeField(required=False)
    notify = forms.ModelMultipleChoiceField(Group.objects.all(), required=False)
    extra = forms.JSONField(required=False)


class UrgentForm(forms.Form):
    urgent = forms.BooleanField(required=False)
    checked = forms.NullBooleanField()


@job(kind="approvals.urgent", max_attempts=1)
def urgent() -> None:
    decisions.append(approvals.request("Continue?", form=UrgentForm))


@job(kind="approvals.refund", max_attempts=1)
def refund(ctx) -> bool:
    decisions.append(approvals.request("Refund?", timeout=60, form=RefundForm))
    assert patched("new-code")
    ctx.sleep("pause", 600)
    return bool(decisions[-1])


@job(kind="approvals.arefund", max_attempts=1)
async def arefund(ctx) -> bool:
    decisions.append(await approvals.arequest("Refund?", timeout=60, form=RefundForm))
    await ctx.sleep("pause", 600)
    return bool(decisions[-1])


@step
def review() -> bool:
    return approvals.request("Continue?").approved


@job(kind="approvals.loop", max_attempts=1)
def loop(ctx) -> list[bool]:
    return [review(), *(bool(approvals.request("Continue?")) for _ in range(2))]


@job(kind="approvals.concurrent", max_attempts=1)
async def concurrent(ctx) -> list[str]:
    async def ask(prompt: str, timeout: int | None) -> str:
        decisions.append(decision := await approvals.arequest(prompt, timeout=timeout))
        return decision.by

    return await asyncio.gather(ask("A", None), ask("B", 60), ask("C", 120))


both = pytest.mark.parametrize("definition", [refund, arefund], ids=["sync", "async"])


def start(definition: Any) -> int:
    job_id = definition.enqueue().id
    drain()
    return job_id


@both
def test_decision_is_the_same_after_the_form_becomes_invalid(definition, belay_clock):
    job_id, group, now = start(definition), Group.objects.create(name="sales"), belay_clock.now()
    [asked] = approvals.pending()
    assert (asked.job_id, asked.prompt, asked.form) == (job_id, "Refund?", RefundForm)
    assert asked.deadline == now + timedelta(seconds=60)
    assert client.replay(job_id).agrees
    post = QueryDict(f'amount=9.90&when=2030-01-02T03:04Z&notify={group.pk}&extra={{"$UUID": 1}}')
    approvals.approve(job_id, by=User(username="manager"), data=post, comment="Fine")
    assert approvals.pending(job_id) == []
    drain()
    assert decisions[0].data["notify"][0].name == "sales"
    Group.objects.all().delete()
    belay_clock.advance(600)
    drain()
    assert client.get(job_id).result(timeout=0) is True
    assert client.replay(job_id).agrees
    when = datetime(2030, 1, 2, 3, 4, tzinfo=UTC)
    data = {"amount": Decimal("9.90"), "when": when, "notify": [group], "extra": {"$UUID": 1}}
    assert decisions == 3 * [
        approvals.Decision(approved=True, by="manager", at=now, comment="Fine", data=data, timed_out=False)
    ]


def test_invalid_answer_raises_and_rejection_needs_no_data():
    job_id = start(refund)
    with pytest.raises(InvalidAnswer, match="amount: Ensure") as raised:
        approvals.approve(job_id, by="manager", data={"amount": 101})
    assert raised.value.form.has_error("amount", "max_value")
    with pytest.raises(InvalidAnswer, match="required"):
        approvals.approve(job_id, by="manager")
    with pytest.raises(InvalidInput, match="authenticated"):
        approvals.reject(job_id, by=AnonymousUser())
    async_to_sync(approvals.areject)(job_id, by="manager")
    drain()
    assert [(bool(d), d.timed_out, d.data) for d in decisions] == [(False, False, {})]


@pytest.mark.first_case
@both
def test_invalid_signals_do_not_move_the_deadline(definition, belay_clock, caplog):
    job_id = start(definition)
    [asked] = approvals.pending(job_id)
    valid = {"approved": True, "by": "manager", "data": {"amount": 1}}
    for payload in None, {**valid, "approved": "no"}, {**valid, "data": {}}, {**valid, "data": {"when": 1}}:
        belay_clock.advance(10)
        client.signal(job_id, asked.id, payload)
        drain()
        assert approvals.pending() == [asked]
        assert client.get_row(job_id).ready_at == asked.deadline
    belay_clock.advance(20)
    with pytest.raises(ApprovalNotPending):
        approvals.reject(job_id, by="manager")
    drain()
    assert [(bool(d), d.timed_out, d.at) for d in decisions] == [(False, True, asked.deadline)]
    assert caplog.text.count("ignored an answer") == 4


@pytest.mark.first_case
@both
def test_valid_signal_is_an_answer(definition):
    job_id, group = start(definition), Group.objects.create(name="sales")
    data = {"amount": "5", "notify": [group.pk]}
    client.signal(job_id, "approval#1", {"approved": True, "by": "manager", "data": data})
    drain()
    assert [(d.by, d.data["amount"], d.data["notify"]) for d in decisions] == [("manager", 5, [group])]


def test_signals_do_not_replace_an_answer():
    job_id = start(refund)
    client.signal(job_id, "approval#1", None)
    drain()
    approvals.reject(job_id, by="first")
    client.signal(job_id, "approval#1", {"approved": False, "by": "second"})
    drain()
    assert [d.by for d in decisions] == ["first"]
    assert client.get_row(job_id).state == "ready"


def test_answer_applies_to_one_request():
    job_id = start(loop)
    for answer in approvals.approve, approvals.reject, approvals.approve:
        [asked] = approvals.pending()
        answer(job_id, by="manager", request_id=asked.id)
        with pytest.raises(ApprovalNotPending):
            approvals.approve(job_id, by="manager")
        drain()
        with pytest.raises(ApprovalNotPending):
            approvals.approve(job_id, by="manager", request_id=asked.id)
        assert client.replay(job_id).agrees
    assert client.get(job_id).result(timeout=0) == [True, False, True]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("click", "error"),
    [
        (lambda job_id: approvals.approve(job_id, by="manager"), InvalidInput),
        (lambda job_id: approvals.reject(job_id, by="manager"), InvalidInput),
        (lambda job_id: call_command("belay_approvals", "approve", job_id, "--by=manager"), CommandError),
    ],
    ids=["approve", "reject", "command"],
)
def test_repeated_answer_does_not_decide_the_next_request(click, error):
    click(job_id := start(loop))
    drain()
    [asked] = approvals.pending()
    with pytest.raises(error, match=f"several requests. Answer '{asked.id}' of job {job_id}"):
        click(job_id)
    assert approvals.pending() == [asked]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("happen", "reason"),
    [
        (lambda job_id, clock: approvals.reject(job_id, by="Ada"), "'approval#1' was rejected by Ada at "),
        (lambda job_id, clock: clock.advance(61), "'approval#1' timed out at "),
        (lambda job_id, clock: (clock.advance(61), drain()), "'approval#1' timed out at "),
        (lambda job_id, clock: client.cancel(job_id), r"it finished \(cancelled\) before 'approval#1'"),
        (lambda job_id, clock: (client.cancel(job_id), client.erase_payload(job_id)), "payload was erased"),
    ],
    ids=["answered", "deadline passed", "timeout recorded", "cancelled", "erased"],
)
def test_not_pending_says_why(happen, reason, belay_clock):
    job_id = start(refund)
    happen(job_id, belay_clock)
    with pytest.raises(ApprovalNotPending, match=reason):
        approvals.reject(job_id, by="manager")


def test_not_pending_names_a_request_that_was_never_made():
    with pytest.raises(ApprovalNotPending, match=r"'approval#9'\. Its latest request is 'approval#1'"):
        approvals.reject(start(refund), by="manager", request_id="approval#9")
    with pytest.raises(ApprovalNotPending, match="has not asked for one, and its state is ready"):
        approvals.reject(refund.enqueue().id, by="manager")


@pytest.mark.django_db(transaction=True)
def test_first_of_two_overlapping_answers_wins(monkeypatch):
    job_id = start(refund)
    monkeypatch.setattr(RefundForm, "clean", lambda form: approvals.reject(job_id, by="first"))
    with pytest.raises(ApprovalNotPending, match="already been decided: it was rejected by first"):
        approvals.approve(job_id, by="second", data={"amount": 1})
    drain()
    assert [d.by for d in decisions] == ["first"]


@pytest.mark.django_db(transaction=True)
def test_answer_follows_the_transaction():
    job_id = start(refund)
    for by in "rolled back", "committed":
        with transaction.atomic():
            approvals.reject(job_id, by=by)
            transaction.set_rollback(by == "rolled back")
        drain()
    assert [d.by for d in decisions] == ["committed"]


@pytest.mark.release
def test_concurrent_requests_are_answered_in_any_order():
    job_id = start(concurrent)
    with pytest.raises(InvalidInput, match="several"):
        approvals.approve(job_id, by="manager")
    ids = {asked.prompt: asked.id for asked in approvals.pending()}
    for prompt in "CAB":
        approvals.approve(job_id, by=prompt, request_id=ids[prompt])
        drain()
        assert prompt in [d.by for d in decisions]
    assert client.get(job_id).result(timeout=0) == ["A", "B", "C"]
    assert client.replay(job_id).agrees


def test_repeated_answer_wakes_job_with_concurrent_requests(monkeypatch):
    job_id = start(concurrent)
    request_id = approvals.pending()[1].id
    with monkeypatch.context() as patch:  # The sender crashes between storing the answer and waking the job.
        patch.setattr(approvals.control, "signal", lambda *args: None)
        approvals.approve(job_id, by="first", request_id=request_id)
    with pytest.raises(ApprovalNotPending):
        approvals.approve(job_id, by="second", request_id=request_id)
    drain()
    assert [d.by for d in decisions] == ["first"]


def test_concurrent_request_answered_during_a_step_is_not_left_waiting():
    @step
    async def answer_second_request(job_id: int) -> None:
        while len(requests := await approvals.apending(job_id)) < 2:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)  # Let both requests look for their answers.
        await approvals.aapprove(job_id, by="manager", request_id=requests[1].id)

    @job(kind="approvals.during_step", max_attempts=1)
    async def during_step(ctx) -> None:
        async def ask(prompt: str) -> None:
            decisions.append(await approvals.arequest(prompt))

        await asyncio.gather(ask("A"), ask("B"), answer_second_request(ctx.id))

    job_id = start(during_step)
    assert [d.by for d in decisions] == ["manager"]
    assert [asked.prompt for asked in approvals.pending(job_id)] == ["A"]


def test_cancelled_job_has_no_pending_request():
    client.cancel(job_id := start(refund))
    assert approvals.pending(job_id) == []


def test_form_that_is_not_loaded_prevents_approval(monkeypatch):
    job_id = start(refund)
    monkeypatch.setattr(RefundForm, "__module__", "moved")
    with pytest.raises(ConfigurationError, match="not loaded"):
        approvals.approve(job_id, by="manager")
    approvals.reject(job_id, by="manager")


@pytest.mark.parametrize(
    ("form", "message"),
    [
        (None, "needs a running job"),
        (RefundForm(), "form class"),
        (type("UploadForm", (forms.Form,), {"file": forms.FileField()}), "file field"),
    ],
    ids=["no job", "instance", "file"],
)
def test_misuse_is_reported(form, message):
    with pytest.raises(ConfigurationError, match=message):
        approvals.request("Continue?", form=form)


def test_command_lists_and_answers_requests():
    job_id, out = start(refund), StringIO()
    call_command("belay_approvals", "list", "--format=jsonl", stdout=out)
    arguments = [job_id, "--by=manager", "--request", json.loads(out.getvalue())["id"]]
    with pytest.raises(CommandError, match="amount: Enter a number"):
        call_command("belay_approvals", "approve", *arguments, "--field=amount=all")
    call_command("belay_approvals", "approve", *arguments, "--field=amount=5")
    drain()
    assert [(d.approved, d.by, d.data["amount"]) for d in decisions] == [(True, "manager", 5)]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("text", "value"), [("0", False), ("no", False), (" Off", False), ("1", True), ("YES", True)]
)
def test_command_reads_booleans(text, value):
    fields = [f"--field={name}={text}" for name in UrgentForm.base_fields]
    call_command("belay_approvals", "approve", start(urgent), "--by=manager", *fields)
    drain()
    assert decisions[0].data == {"urgent": value, "checked": value}


@pytest.mark.parametrize(
    ("field", "message"),
    [("urgnt=yes", "no field 'urgnt'. Did you mean 'urgent'"), ("urgent=maybe", "neither true nor false")],
)
def test_command_rejects_fields_that_the_form_would_misread(field, message):
    with pytest.raises(CommandError, match=message):
        call_command("belay_approvals", "approve", job_id := start(urgent), "--by=manager", "--field", field)
    assert approvals.pending(job_id)


def test_command_lists_field_names():
    start(urgent)
    call_command("belay_approvals", "list", stdout=(out := StringIO()))
    assert "urgent, checked" in out.getvalue()


def test_command_rejects_a_repeated_field():
    with pytest.raises(CommandError, match="more than once"):
        call_command(
            "belay_approvals", "approve", start(refund), "--by=a", "--field=amount=1", "--field=amount=2"
        )


def test_command_does_not_drop_fields_for_a_request_that_it_has_not_read(monkeypatch):
    job_id = start(urgent)
    monkeypatch.setattr(approvals, "pending", lambda job_id: [])  # The job asks just after this read.
    with pytest.raises(CommandError, match="no pending approval"):
        call_command("belay_approvals", "approve", job_id, "--by=manager", "--field=urgent=yes")
    monkeypatch.undo()
    assert approvals.pending(job_id)


def test_documented_view(rf, settings):
    page = (Path(__file__).parents[3] / "docs/how-to/approvals.md").read_text()
    files = dict(re.findall(r'title="(.+?)"\n(.*?)```', page, re.S))
    view, template = files["shop/views.py"], files["shop/templates/review.html"]
    loaders = [("django.template.loaders.locmem.Loader", {"review.html": template})]
    settings.TEMPLATES = [{"BACKEND": settings.TEMPLATES[0]["BACKEND"], "OPTIONS": {"loaders": loaders}}]
    exec(view, namespace := {})
    job_id = start(refund)

    def post(amount: int) -> Any:
        request = rf.post("/", {"request_id": "approval#1", "approve": "", "amount": amount})
        request.user = User(username="manager", is_superuser=True)
        return namespace["review"](request, job_id)

    assert re.search('amount: Ensure.*value="approval#1".*name="amount"', post(101).text, re.S)
    assert post(5).status_code == 302
    assert "no pending approval" in post(6).text


def test_step_listings_show_plain_values():
    approvals.approve(job_id := start(loop), by="manager")
    drain()
    values = {record.name: record.value for record in client.get(job_id).steps()}
    assert values["review#1"] is True
    call_command("belay_jobs", "show", job_id, stdout=(out := StringIO()))
    assert not re.search(r"\$(call|started|nested)", out.getvalue())


@pytest.mark.release
def test_fork_from_a_request_asks_again():
    job_id = start(loop)
    for _ in range(3):
        [asked] = approvals.pending()
        approvals.approve(job_id, by="manager", request_id=approvals.pending(job_id)[0].id)
        drain()
    fork = client.fork(job_id, asked.id)
    drain()
    approvals.reject(fork.id, by="manager", request_id=asked.id)
    drain()
    assert fork.result(timeout=0) == [True, True, False]


@pytest.mark.first_case
@pytest.mark.parametrize("from_step", [None, "approval#1"])
def test_fork_of_a_waiting_job_has_a_new_deadline(from_step, belay_clock):
    job_id = start(refund)
    belay_clock.advance(30)
    fork = client.fork(job_id, from_step)
    drain()
    [asked] = approvals.pending(fork.id)
    assert asked.deadline == belay_clock.now() + timedelta(seconds=60)


def test_concurrent_requests_time_out_separately(belay_clock):
    start(concurrent)
    belay_clock.advance(60)
    drain()
    assert [d.timed_out for d in decisions] == [True]
