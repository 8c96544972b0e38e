"""Admin actions in a browser, including automatic continuation and interruptions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from django.contrib.sessions.models import Session

from django_belay import _actions, client, queues, schedules
from django_belay.admin.actions import progress
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.contract.outcome import Failed
from tests.app import jobs
from tests.browser.conftest import AdminTab
from tests.integration.manual_worker import ack, claim, park

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def failed_ids(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Five failed jobs, with the retry action limited to one job per request."""
    monkeypatch.setattr(progress, "REQUEST_S", 0.0)
    monkeypatch.setitem(ACTIONS, "retry", replace(ACTIONS["retry"], batch_size=1))  # type: ignore[arg-type]
    ids = list(jobs.echo.enqueue_many([{"value": n} for n in range(5)]).ids)
    for job in claim(take=5):
        ack(job, Failed(error={"error": "boom"}))
    return ids


def select_all(tab: AdminTab, action: str) -> Any:
    """Select every job in the list and open the action's confirmation page."""
    page = tab.open("/admin/belay/job/")
    page.locator("#action-toggle").check()
    page.locator("select[name=action]").select_option(action)
    page.get_by_role("button", name="Go").click()
    page.locator(".submit-row").wait_for()
    page.wait_for_load_state()
    return page


def test_batches_continue_automatically(tab: AdminTab, failed_ids: list[int]) -> None:
    page = select_all(tab, "retry")
    tab.assert_accessible()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("5 jobs were retried.").wait_for()
    assert {row.state for row in client.list_jobs(ids=failed_ids)} == {"ready"}


def test_select_all_retries_jobs_on_every_page(tab: AdminTab) -> None:
    ids = list(jobs.echo.enqueue_many([{"value": n} for n in range(60)]).ids)
    for job in claim(take=60):
        ack(job, Failed(error={"error": "boom"}))
    page = tab.open("/admin/belay/job/?state=failed")
    page.locator("#action-toggle").check()
    page.get_by_role("button", name="Select all 60 matching jobs").click()
    page.locator("select[name=action]").select_option("retry")
    page.get_by_role("button", name="Go").click()
    page.get_by_text("Retry 60 jobs").first.wait_for()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("60 jobs were retried.").wait_for()
    assert {row.state for row in client.list_jobs(ids=ids)} == {"ready"}


def test_batches_continue_manually_without_javascript(open_tab: Any, failed_ids: list[int]) -> None:
    tab = open_tab(java_script_enabled=False)
    page = tab.open("/admin/belay/job/")
    for job_id in failed_ids[:2]:
        page.locator(f'input[name=_selected_action][value="{job_id}"]').check()
    page.locator("select[name=action]").select_option("retry")
    page.get_by_role("button", name="Go").click()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("Jobs processed: 1 of 2.").wait_for()
    page.get_by_role("button", name="Continue").click()
    page.get_by_text("2 jobs were retried.").wait_for()


def test_retry_from_job_page(tab: AdminTab, failed_ids: list[int]) -> None:
    page = tab.open(f"/admin/belay/job/{failed_ids[0]}/change/")
    page.get_by_role("button", name="Retry").click()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("1 job was retried.").wait_for()
    assert page.url.endswith(f"/{failed_ids[0]}/change/")


def test_logout_interrupts_action(
    tab: AdminTab, failed_ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    execute = _actions.execute

    def sign_out(request: Any, ids: Any, group: Any) -> Any:
        if failed_ids[2] in ids:
            Session.objects.all().delete()
        return execute(request, ids, group)

    monkeypatch.setattr(_actions, "execute", sign_out)
    page = select_all(tab, "retry")
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("The action was interrupted.").wait_for()
    page.wait_for_load_state()
    assert page.get_by_role("button", name="Continue").is_visible()
    tab.assert_accessible()
    assert [row.state for row in client.list_jobs(ids=failed_ids)] == ["failed"] * 2 + ["ready"] * 3


def test_send_signal_to_waiting_job(tab: AdminTab) -> None:
    job = jobs.echo.enqueue(1)
    park("approval")
    page = select_all(tab, "signal")
    assert page.get_by_label("Name").input_value() == "approval"
    page.get_by_label("Payload").fill('{"ok": true}')
    tab.assert_accessible()
    page.get_by_role("button", name="Send a signal").click()
    page.get_by_text("The signal was sent to 1 job.").wait_for()
    assert job.refresh().state == "ready"


def test_pause_queue(tab: AdminTab) -> None:
    page = tab.open("/admin/belay/queue/")
    tab.assert_accessible()
    page.get_by_role("link", name="mail").click()
    tab.assert_accessible()
    page.get_by_role("button", name="Pause").click()
    tab.assert_accessible()
    page.get_by_role("button", name="Pause").click()
    page.get_by_text("Queue paused.").wait_for()
    assert queues.get("mail").is_paused


def test_double_click_runs_schedule_once(tab: AdminTab) -> None:
    schedules.put("digest", "@daily", jobs.plain, {"number": 1}, timezone="UTC")
    page = tab.open("/admin/belay/cron/digest/change/")
    page.get_by_role("button", name="Run now").click()
    methods: list[str] = []
    page.on("request", lambda request: methods.append(request.method))
    page.get_by_role("button", name="Run digest now").dblclick(delay=50)
    page.get_by_text("was enqueued").first.wait_for()
    assert methods.count("POST") == 1
