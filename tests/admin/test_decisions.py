"""Only users who may answer an approval can reuse or force its decision."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from django.test import Client

from django_belay import Workflow, approvals, client, job, step
from django_belay.admin.actions import decisions
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, insert, page_text, run_action, signed_state, user_with

pytestmark = pytest.mark.django_db


@step
def look_up() -> None:
    pass


@step
def pay() -> None:
    pass


@step
def review() -> bool:
    return approvals.request("Refund?").approved


@job(kind="decisions.refund")
def refund(nested: bool = False) -> None:
    look_up()
    if review() if nested else approvals.request("Refund?", timeout=60):
        pay()


@job(kind="decisions.payout")
def payout() -> None:
    pay()


@job(kind="decisions.delegate")
def delegate(ctx: Any, kinds: list[str], ask: bool = False) -> None:
    if ask:
        approvals.request("Refund?")
    for index, kind in enumerate(kinds):
        input = {"kinds": ["refund"]} if kind == "delegate" else {}
        ctx.spawn(f"child{index}", f"decisions.{kind}", input)
        ctx.wait_children()
    pay()


@job(kind="decisions.series")
def series(ctx: Any, is_approved: bool = False) -> None:
    if not is_approved:
        ctx.continue_as_new(is_approved=approvals.request("Refund?").approved)
    pay()


@pytest.fixture
def operator() -> Client:
    return user_with("view_job", "view_job_payload", "retry_job", "reschedule_job")


def approve_all() -> None:
    drain()
    for request in approvals.pending():
        approvals.approve(request.job_id, by="finance")
    drain()
    wait_for_index()


def newest(kind: str) -> int:
    return client.list_jobs(kind=f"decisions.{kind}")[0].id


def fork_points(user: Client, job_id: int) -> list[str]:
    """Return the points that the form offers, after checking that it rejects a fork from the end."""
    wait_for_index()
    page = act(user, "fork", ids=job_id)
    form, before = page.context["form"], len(client.list_jobs())
    points = [] if form.refusal else [name for name, _label in form.fields["step"].choices]
    if "" not in points:
        token = page.context["run"]
        for name in ("", "pay#1", "pay#2", "pay#3"):
            assert act(user, "fork", run=token, step=name).context["form"].errors
        assert len(client.list_jobs()) == before
    return points


@pytest.mark.release
def test_fork_asks_for_approval_again(operator: Client) -> None:
    job_id = refund.enqueue().id
    approve_all()
    assert fork_points(operator, job_id) == ["look_up#1", "approval#2"]
    page = act(operator, "fork", ids=job_id, step="pay#3")
    assert "requires permission to answer approvals" in page_text(page)
    assert page.context["form"]["step"].value() == "approval#2"
    assert confirm(operator, "fork", page, step="approval#2") == ["1 job was forked."]
    drain()
    assert [request.job_id for request in approvals.pending()] == [newest("refund")]


@pytest.mark.parametrize("missing", ["", "signal_job", "view_job_payload"])
def test_keeping_a_decision_requires_the_permissions_to_answer(missing: str) -> None:
    job_id = refund.enqueue().id
    approve_all()
    user = user_with(*{"view_job", "retry_job", "signal_job", "view_job_payload"} - {missing})
    assert ("pay#3" in fork_points(user, job_id)) == (not missing)


@pytest.mark.release
def test_decision_inside_a_step_or_in_a_fork(operator: Client) -> None:
    job_id = refund.enqueue(nested=True).id
    approve_all()
    expected = ["look_up#1", "review#2", "review#2/approval#1"]
    assert fork_points(operator, job_id) == expected
    assert fork_points(operator, client.fork(job_id, "pay").id) == expected
    assert "" in fork_points(operator, client.fork(job_id, "review").id)


@pytest.mark.first_case
@pytest.mark.parametrize("kind", ["refund", "delegate"])
def test_decision_of_a_descendant(operator: Client, kind: str) -> None:
    job_id = delegate.enqueue(["payout", kind, "payout"]).id
    approve_all()
    assert fork_points(operator, job_id) == ["$spawn:child0", "$spawn:child1"]
    last, *_, first = (row.id for row in client.list_jobs(kind="decisions.payout"))
    assert fork_points(operator, first) == ["pay#1", ""]
    assert fork_points(operator, last) == []


@pytest.mark.release
def test_decision_of_the_parent(operator: Client) -> None:
    job_id = delegate.enqueue(["payout"], ask=True).id
    approve_all()
    child_id = newest("payout")
    assert fork_points(operator, child_id) == fork_points(operator, client.fork(child_id).id) == []
    page = act(operator, "fork", ids=child_id)
    page = act(operator, "fork", run=page.context["run"], step="pay#1")
    assert f"This job may depend on an approval in job {job_id}" in page_text(page)


def test_decision_before_a_continuation(operator: Client) -> None:
    series.enqueue()
    approve_all()
    assert fork_points(operator, newest("series")) == []


@pytest.mark.release
def test_decision_of_a_dependency(operator: Client) -> None:
    workflow = Workflow()
    workflow.add("other", payout)
    workflow.add("independent", payout, deps="other")
    workflow.add("ask", refund)
    workflow.add("between", payout, deps="ask")
    workflow.add("pay", payout, deps="between")
    workflow.enqueue()
    ids = {row.job.wf_name: row.id for row in client.list_jobs()}
    assert fork_points(operator, ids["pay"]) == []  # It would skip the request.
    approve_all()
    assert fork_points(operator, ids["pay"]) == []
    assert fork_points(operator, ids["independent"]) == ["pay#1", ""]


@pytest.mark.release
def test_jobs_that_cannot_be_checked_count_as_decided(
    operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert fork_points(operator, insert(meta={"$forked_from": {"job": 10**9}})) == []
    job_id = delegate.enqueue(["payout"]).id
    drain()
    assert "" in fork_points(operator, job_id)
    monkeypatch.setattr(decisions, "MAX_SEARCHED", 0)
    monkeypatch.setattr(decisions, "MAX_PREDECESSORS", 0)
    assert fork_points(operator, job_id) == ["$spawn:child0"]
    assert fork_points(operator, newest("payout")) == []


@pytest.mark.release
def test_run_now_cannot_make_a_request_time_out(operator: Client, admin_client: Client) -> None:
    job_id, later = refund.enqueue().id, payout.using(run_after=timedelta(hours=1)).enqueue().id
    drain()
    wait_for_index()
    page = act(operator, "run_now", ids=job_id)
    assert "requires permission to answer approvals" in page.text
    assert act(operator, "run_now", run=page.context["run"]).context["form"].errors
    done, skipped = run_action(operator, "run_now", job_id, later)
    assert done == "1 job is due now."
    assert f"skipped: {job_id}. A wait can be ended only" in skipped
    drain()
    assert approvals.pending(job_id)
    run_action(admin_client, "run_now", job_id)
    drain()
    assert client.get(job_id).state == "succeeded"


@pytest.mark.first_case
@pytest.mark.parametrize(("action", "name"), [("clear_signal", "approval#2"), ("signal", "approval#2 ")])
def test_signal_forms_leave_an_answer_alone(admin_client: Client, action: str, name: str) -> None:
    job_id = refund.enqueue().id
    drain()
    client.signal(job_id, "approval#2", {"approved": False, "by": "finance"})
    wait_for_index()
    page = act(admin_client, action, ids=job_id)
    page = act(admin_client, action, run=signed_state(page), name=name, payload="null")
    assert "This is an approval request." in page_text(page)
    assert client.signals(job_id)[0].payload["approved"] is False
