"""The inbox of approval requests."""

from __future__ import annotations

import asyncio
import json
import re
from datetime import UTC, date, datetime
from decimal import Decimal
from io import StringIO
from typing import Any

import pytest
from django import forms
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from django_belay import approvals, client, job
from django_belay.admin import approval_query, job_query
from django_belay.admin import approvals as inbox
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.approvals_helpers import RefundForm, start
from tests.admin.helpers import act, insert, page_text, signed_state, user_with
from tests.app import jobs
from tests.integration.manual_worker import park
from tests.project_kind import ADMIN, project_time

pytestmark = pytest.mark.django_db

URL = f"{ADMIN}belay/approval/"


@job(kind="inbox.several", max_attempts=1)
async def several(ctx: Any) -> None:
    await asyncio.gather(ctx.wait_signal("go"), approvals.arequest("First?"), approvals.arequest("Second?"))


class PrefilledForm(forms.Form):
    amount = forms.DecimalField(initial=1)
    limit = forms.IntegerField(disabled=True)
    day = forms.DateField()
    at = forms.SplitDateTimeField()
    notify = forms.BooleanField(required=False)
    team = forms.ModelChoiceField(Group.objects.all(), to_field_name="name")
    copies = forms.ModelMultipleChoiceField(Group.objects.all())


PREFILLED = {
    "amount": Decimal("719.90"),
    "limit": 500,
    "day": date(2026, 5, 1),
    "at": datetime(2026, 5, 1, 12, tzinfo=UTC),
    "notify": True,
}
decided: list[dict[str, Any]] = []


@job(kind="inbox.prefilled", max_attempts=1)
async def prefilled(**extra: Any) -> None:
    initial = {**PREFILLED, "team": await Group.objects.afirst(), "copies": Group.objects.all(), **extra}
    decided[:] = [(await approvals.arequest("Refund?", form=PrefilledForm, initial=initial)).data]


def answer(user: Client, job_id: int, decision: str, url: str = URL, comment: str = "", **data: str) -> Any:
    fields = {"job": job_id, "request": "approval#1", "decision": decision, "comment": comment}
    return user.post(url, {**{f"belay-{name}": value for name, value in fields.items()}, **data}, follow=True)


def test_answer_applies_only_to_the_request_that_the_page_showed(admin_client: Client) -> None:
    """After a failover, another job can have the same ID and a request with the same name."""
    shown = {}
    for job_id in start(7, 8):
        page = admin_client.get(URL, {"job": job_id}).content.decode()
        [shown[job_id]] = re.findall('name="belay-requested_at" value="([^"]+)"', page)
    lost, job_id = shown
    refused = answer(admin_client, job_id, "reject", **{"belay-requested_at": shown[lost]})
    assert "has changed since this page was loaded" in page_text(refused)
    assert approvals.pending(job_id)
    answer(admin_client, job_id, "reject", **{"belay-requested_at": shown[job_id]})
    assert not approvals.pending(job_id)


def test_approve_with_form(admin_client: Client) -> None:
    first, _second = start(7, 8)
    page = admin_client.get(URL)
    assert "Refund &lt;b&gt;order&lt;/b&gt; 7?" in page_text(page)
    assert "order_id=7" in page_text(page)
    ids = re.findall(r' id="([^"]+)"', page.content.decode())
    assert len(ids) == len(set(ids))
    text = page_text(answer(admin_client, first, "approve", comment="Fine", amount="9.90"))
    assert f"Approved request “Refund &lt;b&gt;order&lt;/b&gt; 7?” of job {first}." in text
    assert text.count("7?") == 1
    assert "8?" in text
    drain()
    assert client.get(first).result(timeout=0) == [True, "admin", "Fine", {"amount": "9.90", "comment": ""}]
    assert LogEntry.objects.get(object_id=first).change_message.startswith("Approved request approval#1")


def test_invalid_answer_is_shown_again_and_rejection_needs_no_data(admin_client: Client) -> None:
    [job_id] = start(7)
    page = answer(admin_client, job_id, "approve", comment="Keep this", amount="900")
    assert "less than or equal to 500" in page_text(page)
    assert 'value="Keep this"' in page.content.decode()
    assert "at most 1000" in page_text(
        answer(admin_client, job_id, "approve", comment=1001 * "x", amount="1")
    )
    assert not LogEntry.objects.exists()
    assert "Rejected request" in page_text(answer(admin_client, job_id, "reject"))
    assert "admin has already rejected this request." in page_text(
        answer(admin_client, job_id, "approve", amount="1")
    )
    drain()
    assert client.get(job_id).result(timeout=0) == [False, "admin", "", {}]
    assert LogEntry.objects.count() == 1


@pytest.mark.parametrize("missing", ["view_job", "view_job_payload", "signal_job"])
def test_permissions(missing: str) -> None:
    [job_id] = start(7)
    user = user_with(*{"view_job", "view_job_payload", "signal_job"} - {missing})
    text = page_text(user.get(URL))
    assert ("inbox.refund" in text) == (missing != "view_job")
    assert ("Refund" in text) == ("order_id" in text) == (missing == "signal_job")
    assert "Reject" not in text
    assert answer(user, job_id, "reject").status_code == 403
    assert approvals.pending(job_id)


def test_job_page_leads_to_the_form_and_back(admin_client: Client) -> None:
    _other, job_id = start(7, 8)
    job_url, url = reverse("admin:belay_job_change", args=[job_id]), f"{URL}?job={job_id}"
    assert [button.url for button in admin_client.get(job_url).context["leading_buttons"]] == [url]
    assert len(admin_client.get(url).context["approvals"]) == 1
    page = answer(admin_client, job_id, "reject", url)
    assert page.redirect_chain == [(job_url, 302)]
    assert url not in page.content.decode()


@pytest.mark.release
def test_only_waiting_requests_are_counted(admin_client: Client, belay_clock: Any) -> None:
    jobs.echo.enqueue(1)
    park("approval#1")
    job_id = several.enqueue().id
    _waiting, answered, cancelled = start(1, 2, 3)
    approvals.reject(answered, by="Ada")
    client.cancel(cancelled)
    wait_for_index()
    assert len(approval_query.find_waiting(limit=10).ids) == 2
    assert len(admin_client.get(URL).context["approvals"]) == 3
    for request in approvals.pending(job_id):
        approvals.approve(job_id, by="Ada", request_id=request.id)
    drain()
    belay_clock.advance(3601)
    wait_for_index()
    assert client.get(job_id).state == "awaiting"
    assert len(approval_query.find_waiting(limit=10).ids) == 0
    assert "No job is waiting for approval." in page_text(admin_client.get(URL))


@pytest.mark.first_case
@pytest.mark.parametrize("scan_limit", [1, 2, 1_000])
def test_pages_list_each_request_once(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch, scan_limit: int
) -> None:
    monkeypatch.setattr(inbox, "JOBS_PER_PAGE", 2)
    monkeypatch.setattr(job_query, "INDEXED_SCAN_LIMIT", scan_limit)
    for _ in range(4):
        jobs.echo.enqueue(1)
        park("other")
    start(1, 2, 3, 4, 5)
    url, orders = URL, []
    while url:
        page = admin_client.get(url)
        assert len(page.context["approvals"]) <= 2
        orders += re.findall(r"order_id=(\d)", page_text(page))
        url = page.context["next_url"]
    assert orders == list("12345")


def test_request_whose_form_is_gone_can_be_rejected(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    [job_id] = start(7)
    monkeypatch.setattr(RefundForm, "__module__", "moved")
    page = admin_client.get(URL)
    assert "is not loaded in this process" in page_text(page)
    assert 'value="approve"' not in page.content.decode()
    assert "Rejected request" in page_text(answer(admin_client, job_id, "reject"))


def test_signal_form_sends_approvals_to_the_inbox(admin_client: Client) -> None:
    [job_id] = start(7)
    page = act(admin_client, "signal", ids=job_id)
    assert "approval#1" not in page.content.decode()
    page = act(admin_client, "signal", run=signed_state(page), name="approval#1", payload="true")
    assert f'This is an approval request. <a href="{URL}">' in page.content.decode()
    assert client.signals(job_id) == []


def test_signal_form_cannot_answer_a_later_request(admin_client: Client) -> None:
    job_id = insert()
    page = act(admin_client, "signal", ids=job_id)
    answer = '{"approved": true, "by": "finance"}'
    page = act(admin_client, "signal", run=signed_state(page), name="approval#1", payload=answer)
    assert "This is an approval request." in page.content.decode()
    assert client.signals(job_id) == []


@pytest.fixture
def prefilled_id() -> int:
    Group.objects.create(name="finance")
    job_id = prefilled.enqueue().id
    drain()
    wait_for_index()
    return job_id


def test_prefilled_form_is_shown_as_payload(admin_client: Client, viewer: Client, prefilled_id: int) -> None:
    group = Group.objects.get()
    [request] = approvals.pending(prefilled_id)
    assert request.initial == {**PREFILLED, "team": "finance", "copies": [group.pk]}
    html = admin_client.get(URL).content.decode()
    for text in ('"719.90"', '"2026-05-01"', '"finance" selected', f'"{group.pk}" selected'):
        assert f"value={text}" in html
    for url in (URL, reverse("admin:belay_job_change", args=[prefilled_id])):
        assert b"719.90" not in viewer.get(url).content
    group.delete()
    assert admin_client.get(URL).status_code == 200


def test_command_lists_and_submits_prefilled_values(prefilled_id: int) -> None:
    call_command("belay_approvals", "list", stdout=(table := StringIO()))
    call_command("belay_approvals", "list", "--format=jsonl", stdout=(out := StringIO()))
    assert "amount=719.90" in table.getvalue()
    assert json.loads(out.getvalue())["initial"]["day"] == "2026-05-01"
    fields = ["--field=amount=5", "--field=limit=9"]
    call_command("belay_approvals", "approve", prefilled_id, "--by=Ada", *fields, stdout=out)
    drain()
    group = Group.objects.get()
    at = project_time(PREFILLED["at"])
    assert decided == [{**PREFILLED, "at": at, "amount": 5, "team": group, "copies": [group]}]


def test_misspelled_initial_value_fails_the_job() -> None:
    job_id = prefilled.enqueue(amont=1).id
    drain()
    assert "Did you mean 'amount'?" in str(client.get_row(job_id).errors)
