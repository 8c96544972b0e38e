"""The list of jobs in a real browser: filters, pages, and everything that matches."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from tests.app import jobs
from tests.browser.conftest import Desk
from tests.integration.manual_worker import claim, end, park, run, storage

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def sixty() -> None:
    """More jobs than a page has, and one that failed."""
    jobs.send_receipt.enqueue(7)
    run(Failed(error={"error": "no answer"}), "mail")
    jobs.echo.enqueue_many([{"value": number} for number in range(60)])
    wait_for_index()


@pytest.fixture
def night() -> None:
    """What somebody finds who was woken."""
    now = timezone.now()
    busy = {"error": "connection refused by mail.example.org", "type": "ConnectionRefusedError"}
    wrong = {"error": "currency 'EURO' is not known\nHINT: EUR", "type": "ValueError"}
    ends: list[tuple[str, Any]] = [
        ("shop.report", Succeeded(b"1")),
        ("shop.invoice", Failed(error=wrong)),
        ("shop.invoice", Failed(error=wrong)),
        ("shop.receipt", Retried(ready_at=now + timedelta(minutes=4), error=busy)),
        ("shop.receipt", Succeeded(b"1")),
    ]
    for number, (kind, outcome) in enumerate(ends):
        storage().insert_jobs([NewJob(kind=kind, queue="mail")], now=now - timedelta(minutes=30 - number))
        (claimed,) = claim("mail", now=now - timedelta(seconds=40 - number))
        end(claimed, outcome)
    storage().insert_jobs([NewJob(kind="shop.refund", queue="approvals")], now=now - timedelta(hours=5))
    park("approved", "approvals")
    storage().insert_jobs([NewJob(kind="shop.import", queue="imports")], now=now - timedelta(hours=1))
    claim("imports", now=now - timedelta(minutes=7))
    storage().insert_jobs(
        [NewJob(kind="shop.row", queue="imports", workflow_id="w", wf_name="rows")], now=now
    )
    wait_for_index()


def test_jobs_are_filtered_paged_and_cancelled_together(desk: Desk, sixty: None) -> None:
    page = desk.open("/admin/belay/job/")
    page.get_by_role("link", name="default", exact=True).click()
    page.get_by_text("60 jobs", exact=True).wait_for()
    page.get_by_role("link", name="Older jobs").click()
    page.get_by_role("link", name="Newer jobs").click()
    page.get_by_label("Select all objects on this page for an action").check()
    page.get_by_role("button", name="Select all 60 jobs that match").click()
    page.get_by_label("Action:").select_option(label="Cancel")
    page.get_by_role("button", name="Go").click()
    page.get_by_text("Cancel 60 jobs").first.wait_for()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_text("60 jobs were cancelled.").wait_for()
    assert Job.objects.cancelled().count() == 60


def test_a_range_of_time_keeps_the_other_filters(desk: Desk, sixty: None) -> None:
    page = desk.open("/admin/belay/job/?state=failed")
    page.get_by_text("By insertion").click()
    page.get_by_label("From").first.fill("2020-01-01")
    page.get_by_role("button", name="Filter").first.click()
    page.get_by_text("1 job", exact=True).wait_for()
    assert "state=failed" in page.url


@pytest.mark.parametrize("look", [{}, {"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 844}}])
def test_the_list_is_for_everybody(open_desk: Callable[..., Desk], night: None, look: dict[str, Any]) -> None:
    desk = open_desk(**look)
    for query in ("?q=value%3D7&inserted_at__range__gte_0=2020-01-01", "?workflow=none", ""):
        page = desk.open(f"/admin/belay/job/{query}")
        desk.check()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    if not look:
        desk.picture("jobs")


def test_boxes_stand_beside_the_jobs_in_hebrew(
    open_desk: Callable[..., Desk], night: None, settings: Any
) -> None:
    settings.LANGUAGE_CODE = "he"
    page = open_desk(viewport={"width": 390, "height": 844}).open("/admin/belay/job/")
    box, job = (page.locator(f"#result_list tbody {one}").first.bounding_box() for one in ("input", "a"))
    assert box["x"] > job["x"] + job["width"]


def test_long_times_stay_within_the_list(desk: Desk, night: None, settings: Any) -> None:
    settings.LANGUAGE_CODE = "de"
    jobs_listed = desk.open("/admin/belay/job/").locator("#changelist .results")
    assert jobs_listed.evaluate("one => one.scrollWidth <= one.clientWidth")
