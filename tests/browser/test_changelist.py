"""Filtering, pagination and layout of the job list in a browser."""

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
from django_belay.records.messages import CONTINUED
from tests.admin.themes import use_theme
from tests.app import jobs
from tests.browser.conftest import AdminTab, each_display
from tests.integration.manual_worker import ack, claim, park, run, storage

pytestmark = pytest.mark.django_db(transaction=True)

#: Whether all of an element's text is within the element that clips it.
IS_WHOLE = """element => {
    const text = element.getBoundingClientRect(), clip = element.closest(".belay-clip").getBoundingClientRect();
    return text.right <= clip.right + 1 && text.bottom <= clip.bottom + 1;
}"""


@pytest.fixture
def many_jobs() -> None:
    """More than one page of ready jobs, plus a failed job in another queue."""
    jobs.send_receipt.enqueue(7)
    run(Failed(error={"error": "no answer"}), "mail")
    jobs.echo.enqueue_many([{"value": number} for number in range(60)])
    wait_for_index()


@pytest.fixture
def mixed_jobs() -> None:
    """Jobs in a variety of states."""
    now = timezone.now()
    connection_error = {"error": "connection refused by mail.example.org", "type": "ConnectionRefusedError"}
    value_error = {"error": "Unknown currency 'EURO'\nHINT: EUR", "type": "ValueError"}
    outcomes: list[tuple[str, Any]] = [
        ("shop.report", Succeeded(b"1")),
        ("shop.invoice", Failed(error=value_error)),
        ("shop.invoice", Failed(error=value_error)),
        ("shop.receipt", Retried(ready_at=now + timedelta(minutes=4), error=connection_error)),
        ("shop.receipt", Succeeded(b"1")),
    ]
    for number, (kind, outcome) in enumerate(outcomes):
        storage().insert_jobs([NewJob(kind=kind, queue="mail")], now=now - timedelta(minutes=30 - number))
        (claimed,) = claim("mail", now=now - timedelta(seconds=40 - number))
        ack(claimed, outcome)
    storage().insert_jobs([NewJob(kind="shop.refund", queue="approvals")], now=now - timedelta(hours=5))
    park("approved", "approvals")
    storage().insert_jobs([NewJob(kind="shop.import", queue="imports")], now=now - timedelta(hours=1))
    claim("imports", now=now - timedelta(minutes=7))
    storage().insert_jobs(
        [NewJob(kind="shop.row", queue="imports", workflow_id="w", wf_name="rows")], now=now
    )
    wait_for_index()


@pytest.mark.merge
def test_filter_paginate_and_cancel_all(tab: AdminTab, many_jobs: None) -> None:
    page = tab.open("/admin/belay/job/")
    assert page.locator("#result_list").get_by_text("belay_testapp.echo").count() == 50
    page.get_by_role("link", name="default", exact=True).click()
    page.get_by_text("60 jobs", exact=True).wait_for()
    page.get_by_role("link", name="Older jobs").click()
    page.get_by_role("link", name="Newer jobs").click()
    page.get_by_label("Select all objects on this page for an action").check()
    page.get_by_role("button", name="Select all 60 matching jobs").click()
    page.get_by_label("Action:").select_option(label="Cancel")
    page.get_by_role("button", name="Go").click()
    page.get_by_text("Cancel 60 jobs").first.wait_for()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_text("60 jobs were cancelled.").wait_for()
    assert Job.objects.cancelled().count() == 60


def test_date_filter_keeps_other_filters(tab: AdminTab, many_jobs: None) -> None:
    page = tab.open("/admin/belay/job/?state=failed")
    page.get_by_text("By enqueue time").click()
    page.get_by_label("From").first.fill("2020-01-01")
    page.get_by_role("button", name="Filter").first.click()
    page.get_by_text("1 job", exact=True).wait_for()
    assert "state=failed" in page.url


@each_display
def test_job_list_is_accessible(
    open_tab: Callable[..., AdminTab], mixed_jobs: None, display: dict[str, Any]
) -> None:
    tab = open_tab(**display)
    for query in ("", "?q=value%3D7&inserted_at__range__gte_0=2020-01-01", "?workflow=none"):
        page = tab.open(f"/admin/belay/job/{query}")
        tab.assert_accessible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.parametrize("theme", ["django", "unfold"])
def test_fifteen_jobs_fit_on_a_laptop_screen(open_tab: Callable[..., AdminTab], theme: str) -> None:
    arguments = {"order_id": 4711, "address": "jane.doe@example.org", "note": "Leave it at the door. " * 3}
    new_job = NewJob(kind="shop.notifications.tasks.send_order_confirmation", queue="mail", input=arguments)
    storage().insert_jobs([new_job] * 16, now=timezone.now())
    for claimed in claim("mail", take=16):
        ack(claimed, Failed(error={"type": "smtplib.SMTPDataError", "error": "Try again later. " * 9}))
    wait_for_index()
    with use_theme(theme):
        page = open_tab(viewport={"width": 1366, "height": 768}).open("/admin/belay/job/?state=failed")
        row = page.locator("#result_list tbody tr").nth(14).bounding_box()
        assert row["y"] + row["height"] <= 768
        assert page.locator(".results").evaluate("table => table.scrollWidth <= table.clientWidth")


def test_checkboxes_do_not_overlap_jobs_in_rtl_layout(
    open_tab: Callable[..., AdminTab], mixed_jobs: None, settings: Any
) -> None:
    settings.LANGUAGE_CODE = "he"
    page = open_tab(viewport={"width": 390, "height": 844}).open("/admin/belay/job/")
    box, job = (page.locator(f"#result_list tbody {tag}").first.bounding_box() for tag in ("input", "a"))
    assert box["x"] > job["x"] + job["width"]


def test_long_translated_times_do_not_overflow(tab: AdminTab, mixed_jobs: None, settings: Any) -> None:
    settings.LANGUAGE_CODE = "de"
    results = tab.open("/admin/belay/job/").locator("#changelist .results")
    assert results.evaluate("table => table.scrollWidth <= table.clientWidth")


@pytest.mark.parametrize("theme", ["django", "unfold"])
def test_errors_and_the_last_column_are_visible_at_1280_pixels(tab: AdminTab, theme: str) -> None:
    error = "ConnectionRefusedError: [Errno 111] mail.example.org refused the connection on port 587"
    now, arguments = timezone.now(), {"order_id": 4711, "address": "jane.doe@example.org"}
    kind, queue = "shop.notifications.tasks.send_order_confirmation", "notifications"
    storage().insert_jobs([NewJob(kind=kind, queue=queue, input=arguments)] * 4, now=now - timedelta(hours=5))
    failed, retried, continued = claim(queue, take=3, now=now - timedelta(seconds=3723))
    ack(failed, Failed(error={"error": error}))
    ack(retried, Retried(ready_at=now + timedelta(minutes=4), error={"error": error}))
    ack(continued, Succeeded(CONTINUED))
    wait_for_index()
    with use_theme(theme):
        page = tab.open("/admin/belay/job/")
        assert page.locator(".results").evaluate("table => table.scrollWidth <= table.clientWidth")
        cells = page.locator("#result_list .belay-error").all()
        assert [cell.evaluate(IS_WHOLE) for cell in cells] == [True, True]


def test_pasted_search_and_filters(tab: AdminTab, many_jobs: None) -> None:
    [inserted] = storage().insert_jobs(
        [NewJob(kind="shop.sell", queue="mail", input={"größe": "XL", "name": "Jane Müller"}, parent_id=1)],
        now=timezone.now(),
    )
    wait_for_index()
    page = tab.open("/admin/belay/job/?queue=mail")
    shown = page.locator(".belay-arguments").first.inner_text()
    for text in (shown, "MÜLLER", "name = “Jane Müller”"):
        page.locator("#searchbar").fill(text)
        with page.expect_navigation():
            page.keyboard.press("Enter")
        assert page.locator("#result_list .field-number").all_inner_texts() == [str(inserted.job_id)]
    page.get_by_text("By parent").click()
    page.get_by_label("Parent job ID").fill(" #1")
    with page.expect_navigation():
        page.keyboard.press("Enter")
    assert page.locator("#result_list .field-number").all_inner_texts() == [str(inserted.job_id)]
    page.get_by_text("By enqueue time").click()
    page.locator("[name=inserted_at__range__lte_1][type=time]").fill("20:06")
    page.get_by_role("button", name="Filter").first.click()
    page.get_by_text("Enter a date as well as a time.").wait_for()
    assert "queue=mail" in page.url
