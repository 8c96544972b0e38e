"""Retrying, forking and cancelling jobs and workflows, and the buttons that lead there."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.test import Client
from django.urls import reverse

from django_belay import Budget, Workflow, client, job
from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, make_failed_job, page_text, run_action, signed_state, user_with
from tests.admin.repair_helpers import buttons, calls, fork_points, job_page, research, start
from tests.app import jobs
from tests.integration.manual_worker import claim, park, run

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def clear_calls() -> Iterator[None]:
    yield
    calls.clear()


@job(kind="repair.parent", max_attempts=1)
def parent(ctx: Any) -> None:
    ctx.spawn("child", research, {"topics": list("abc")})
    ctx.wait_children()


def make_retrying_job() -> int:
    job_id = jobs.echo.enqueue(1).id
    now = datetime.now(UTC)
    error = {"error": "boom", "attempt": 1, "at": now.isoformat()}
    run(Retried(ready_at=now + timedelta(hours=1), error=error))
    return job_id


def test_leading_buttons_suit_the_state(admin_client: Client) -> None:
    job_id = make_failed_job()
    assert buttons(admin_client, job_id) == (["Retry", "Dismiss"], ["Erase payload"])
    client.retry(job_id)
    leading, other = buttons(admin_client, job_id)
    assert leading == ["Cancel"]
    assert not {"Retry", "Run now", "Clear signal", "Cancel with descendants"}.intersection(other)
    park("go")
    assert buttons(admin_client, job_id)[0] == ["Send signal", "Cancel"]
    client.freeze(job_id)
    assert buttons(admin_client, job_id)[0] == ["Unfreeze", "Cancel"]
    assert buttons(user_with("view_job", "move_job"), job_id) == ([], ["Move"])


def test_retrying_job_says_so(admin_client: Client) -> None:
    job_id = make_retrying_job()
    assert "retrying Attempt 1 failed." in page_text(job_page(admin_client, job_id))
    assert buttons(admin_client, job_id)[0] == ["Run now", "Cancel"]
    scheduled = jobs.echo.using(run_after=timedelta(hours=1)).enqueue(1)
    assert "scheduled Scheduled for" in page_text(job_page(admin_client, scheduled.id))


def test_erased_job_is_not_retried(admin_client: Client, viewer: Client) -> None:
    erased, intact = start(research, ["a", "fail"]), make_failed_job()
    client.erase_payload(erased)
    assert buttons(admin_client, erased) == (["Dismiss"], [])
    assert "Fork" not in page_text(job_page(admin_client, erased))
    assert "cannot run again" in page_text(job_page(viewer, erased))
    assert run_action(admin_client, "retry", erased, intact) == [
        "1 job was retried.",
        f"1 job was skipped: {erased}. The payload was erased.",
    ]
    assert client.get(erased).state == "failed"


def test_retry_handles_failed_and_retrying_jobs_and_returns_to_failures(admin_client: Client) -> None:
    ids = [make_failed_job(), make_retrying_job()]
    jobs.echo.using(run_after=timedelta(hours=1)).enqueue(1)
    wait_for_index()
    page = act(admin_client, "retry", query="", from_query="queue=default", **{"from": "failures"})
    assert page.context["back"] == reverse("admin:belay_failure_changelist") + "?queue=default"
    assert act(admin_client, "retry", run=signed_state(page)).url == page.context["back"]
    text = page_text(admin_client.get(page.context["back"]))
    assert "2 jobs were retried." in text
    assert "1 job was skipped because its state is “ready”." in text
    assert sorted(row.id for row in claim()) == ids


def test_retry_with_a_higher_budget(admin_client: Client) -> None:
    job_id = start(research, list("abc"), budget=Budget(usd="0.50", tokens=1000))
    leading, other = buttons(admin_client, job_id)
    assert leading == ["Retry with a higher budget"]
    assert "Retry" not in other  # It would stop again at once.
    page = act(admin_client, "retry_budget", ids=job_id)
    assert page.context["form"].initial == {"usd": "1.60", "tokens": "1000"}
    too_low = act(admin_client, "retry_budget", run=signed_state(page), usd="0.80", tokens="19")
    assert too_low.context["form"].errors.keys() == {"usd", "tokens"}
    assert "already spent ($0.80)" in page_text(too_low)
    assert confirm(admin_client, "retry_budget", page, usd="$1.60", tokens="2,000") == ["1 job was retried."]
    drain()
    assert client.get(job_id).result(timeout=0) == calls == list("abc")
    assert LogEntry.objects.get().change_message == "Retried with a budget of $1.60, 2,000 tokens."


def test_child_stopped_by_a_shared_budget_leads_to_its_root() -> None:
    user = user_with("view_job", "retry_job")
    root = start(parent, budget=Budget(usd="0.50", include_children=True))
    [child] = client.list_jobs(parent_id=root)
    [button] = job_page(user, child.id).context["leading_buttons"]
    assert (button.action, button.job_id) == ("retry_budget", root)
    assert "Retry" not in buttons(user, child.id)[1]
    assert run_action(user, "retry_budget", root, usd="5") == ["1 job was retried."]
    drain()
    assert [client.get(job_id).state for job_id in (root, child.id)] == ["succeeded", "succeeded"]


def test_fork_from_a_step_in_the_timeline(admin_client: Client) -> None:
    job_id = start(research, ["a", "b", "fail"], budget=Budget(usd=5))
    points = fork_points(admin_client, job_id)
    assert points == ["ask%231", "ask%232", "ask%233"]
    page = act(admin_client, "fork", ids=job_id, step=points[1])
    assert '<option value="ask#2" selected>' in page.content.decode()
    response = act(admin_client, "fork", run=signed_state(page), step="ask#2", usd="7")
    [fork] = client.list_jobs(states=["ready"])
    assert response.url == reverse("admin:belay_job_change", args=[fork.id])
    assert f"Forked from {job_id}" in page_text(admin_client.get(response.url))
    assert client.get_row(fork.id).budget_usd_micros == 7_000_000
    drain()
    assert calls == ["a", "b", "fail", "b", "fail"]
    assert client.get(job_id).state == "failed"
    entry = LogEntry.objects.get(object_id=job_id)
    assert entry.change_message == f"Forked from step ask#2 as job {fork.id}."


def test_rejected_fork_is_explained_in_the_form(admin_client: Client) -> None:
    root = start(parent)
    assert fork_points(admin_client, root) == ["%24spawn%3Achild"]
    [child] = client.list_jobs(parent_id=root)
    state = signed_state(act(admin_client, "fork", ids=child.id))
    page = act(admin_client, "fork", run=state, step="ask#1", replace="on")
    assert "has succeeded" in page.context["form"].non_field_errors()[0]
    assert confirm(admin_client, "fork", page, step="ask#1") == ["1 job was forked."]


@pytest.mark.parametrize("name", ["fork", "retry_budget"])
def test_single_job_actions_need_retry_permission_and_one_job(admin_client: Client, name: str) -> None:
    job_id = start(research, ["a", "fail"], budget=Budget(usd=5))
    denied = user_with(*set(Permission.objects.values_list("codename", flat=True)) - {"retry_job"})
    assert act(denied, name, ids=job_id).status_code == 403
    assert f"act/{name}/" not in job_page(denied, job_id).content.decode()
    assert f"act/{name}/" in job_page(admin_client, job_id).content.decode()
    assert act(admin_client, name, query="").status_code == 400
    assert act(admin_client, name, ids=job_id + 1).status_code == 404
    assert f'value="{name}"' not in admin_client.get(reverse("admin:belay_job_changelist")).content.decode()


@pytest.fixture
def flow() -> Any:
    """A workflow in which ``a`` and ``x`` failed, and a person cancelled ``unwanted``."""
    workflow = Workflow("order")
    graph = {
        "a": "",
        "x": "",
        "b": "a",
        "c": "b",
        "both": "a x",
        "unwanted": "a",
        "after": "unwanted",
        "y": "x",
    }
    for name, deps in graph.items():
        workflow.add(name, jobs.echo, {"value": 1}, deps=deps.split())
    handle = workflow.enqueue()
    handle.job("unwanted").cancel()
    for _ in range(2):
        run(Failed(error={"error": "boom"}))
    wait_for_index()
    return handle


def unfinished(flow: Any) -> set[str]:
    return {name for name, state in flow.status().states.items() if state in ("ready", "held")}


@pytest.mark.first_case
@pytest.mark.parametrize(("data", "expected"), [({}, {"a"}), ({"dependents": "on"}, {"a", "b", "c"})])
def test_retry_offers_to_revive_dependents(
    admin_client: Client, flow: Any, data: Any, expected: set[str]
) -> None:
    page = act(admin_client, "retry", ids=flow.job("a").id)
    assert "stay cancelled unless you retry them too. They include: b, c." in page_text(page)
    confirm(admin_client, "retry", page, **data)
    assert unfinished(flow) == expected
    assert {int(entry.object_id) for entry in LogEntry.objects.all()} == {flow.job(n).id for n in expected}


def test_retry_does_not_offer_dependents_if_there_are_none(admin_client: Client, flow: Any) -> None:
    assert buttons(admin_client, flow.job("c").id)[0] == ["Open workflow"]
    assert not act(admin_client, "retry", ids=flow.job("c").id).context["form"].fields


def press(user: Client, flow: Any, action: str, **data: str) -> None:
    """Press a button on the workflow page, confirm, and check that the page is shown again."""
    wait_for_index()
    url = f"{reverse('admin:belay_job_workflow')}?id={flow.id}"
    form = user.get(url).content.decode().partition(f"act/{action}/")[2].partition("</form>")[0]
    fields = {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="(.*?)"', form)}
    assert act(user, action, run=signed_state(act(user, action, **fields)), **data).url == url


@pytest.mark.release
def test_retry_and_cancel_a_workflow(admin_client: Client, viewer: Client, flow: Any) -> None:
    assert "Retry workflow" not in page_text(viewer.get(reverse("admin:belay_job_workflow"), {"id": flow.id}))
    other = make_failed_job()
    press(admin_client, flow, "retry", dependents="on")
    assert unfinished(flow) == {"a", "x", "b", "c", "both", "y"}
    run(Succeeded(b"1"))
    press(admin_client, flow, "cancel")
    assert flow.status().counts == {"succeeded": 1, "cancelled": 7}
    press(admin_client, flow, "retry")
    assert len(unfinished(flow)) == 7
    assert client.get(other).state == "failed"
