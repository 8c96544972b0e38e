"""Actions in a real browser: what goes on by itself, and what happens when it cannot."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from django.contrib.sessions.models import Session

from django_belay import client, queues, schedules
from django_belay.admin.actions import progress
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.contract.outcome import Failed
from tests.app import jobs
from tests.browser.conftest import Desk
from tests.integration.manual_worker import claim, end, park

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def failed_ids(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Failed jobs, of which a request retries one."""
    monkeypatch.setattr(progress, "REQUEST_S", 0.0)
    monkeypatch.setitem(ACTIONS, "retry", replace(ACTIONS["retry"], piece=1))  # type: ignore[arg-type]
    ids = list(jobs.echo.enqueue_many([{"value": n} for n in range(5)]).ids)
    for job in claim(take=5):
        end(job, Failed(error={"error": "boom"}))
    return ids


def choose_all(desk: Desk, action: str) -> Any:
    """The list's menu, with every job ticked."""
    page = desk.open("/admin/belay/job/")
    page.locator("#action-toggle").check()
    page.locator("select[name=action]").select_option(action)
    page.get_by_role("button", name="Go").click()
    page.locator(".submit-row").wait_for()
    return page


def test_many_jobs_are_retried_without_another_click(desk: Desk, failed_ids: list[int]) -> None:
    page = choose_all(desk, "retry")
    desk.check()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("5 jobs were retried.").wait_for()
    assert {row.state for row in client.list_jobs(ids=failed_ids)} == {"ready"}


def test_all_that_match_are_retried_from_one_page_of_them(desk: Desk) -> None:
    ids = list(jobs.echo.enqueue_many([{"value": n} for n in range(60)]).ids)
    for job in claim(take=60):
        end(job, Failed(error={"error": "boom"}))
    page = desk.open("/admin/belay/job/?state=failed")
    page.locator("#action-toggle").check()
    page.get_by_role("button", name="Select all 60 jobs").click()
    page.locator("select[name=action]").select_option("retry")
    page.get_by_role("button", name="Go").click()
    page.get_by_text("Retry 60 jobs").first.wait_for()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("60 jobs were retried.").wait_for()
    assert {row.state for row in client.list_jobs(ids=ids)} == {"ready"}


def test_without_scripts_a_button_goes_on(open_desk: Any, failed_ids: list[int]) -> None:
    desk = open_desk(java_script_enabled=False)
    page = desk.open("/admin/belay/job/")
    for job_id in failed_ids[:2]:
        page.locator(f'input[name=_selected_action][value="{job_id}"]').check()
    page.locator("select[name=action]").select_option("retry")
    page.get_by_role("button", name="Go").click()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("1 of 2 jobs.").wait_for()
    page.get_by_role("button", name="Go on").click()
    page.get_by_text("2 jobs were retried.").wait_for()


def test_a_job_is_retried_from_its_page(desk: Desk, failed_ids: list[int]) -> None:
    page = desk.open(f"/admin/belay/job/{failed_ids[0]}/change/")
    page.get_by_role("button", name="Retry").click()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("1 job was retried.").wait_for()
    assert page.url.endswith(f"/{failed_ids[0]}/change/")


def test_who_is_signed_out_half_way_is_told(
    desk: Desk, failed_ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    action = ACTIONS["retry"]

    def sign_out(ids: Any, given: Any) -> Any:
        if failed_ids[2] in ids:
            Session.objects.all().delete()
        return action.do(ids, given)

    monkeypatch.setitem(ACTIONS, "retry", replace(action, do=sign_out))  # type: ignore[arg-type]
    page = choose_all(desk, "retry")
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("This was interrupted.").wait_for()
    assert page.get_by_role("button", name="Go on").is_visible()
    desk.check()
    assert [row.state for row in client.list_jobs(ids=failed_ids)] == ["failed"] * 2 + ["ready"] * 3


def test_an_approval_is_sent_to_a_waiting_job(desk: Desk) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    page = choose_all(desk, "signal")
    assert page.get_by_label("Name").input_value() == "approval"
    page.get_by_label("Payload").fill('{"ok": true}')
    desk.check()
    page.get_by_role("button", name="Send a signal").click()
    page.get_by_text("The signal was sent to 1 job.").wait_for()
    assert job.refresh().state == "ready"


def test_a_queue_is_paused(desk: Desk) -> None:
    page = desk.open("/admin/belay/queue/")
    desk.check()
    page.get_by_role("link", name="mail").click()
    desk.check()
    page.get_by_role("button", name="Pause").click()
    desk.check()
    page.get_by_role("button", name="Pause").click()
    page.get_by_text("The queue is paused.").wait_for()
    assert queues.get("mail").is_paused


def test_a_double_click_runs_a_schedule_once(desk: Desk) -> None:
    schedules.put("digest", "@daily", jobs.plain, {"number": 1})
    page = desk.open("/admin/belay/cron/digest/change/")
    page.get_by_role("button", name="Run now").click()
    sent: list[str] = []
    page.on("request", lambda request: sent.append(request.method))
    page.get_by_role("button", name="Run digest now").dblclick(delay=50)
    page.get_by_text("was enqueued").first.wait_for()
    assert sent.count("POST") == 1
