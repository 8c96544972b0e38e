"""Finding, retrying and dismissing groups of failures in a browser."""

from __future__ import annotations

import smtplib
from collections.abc import Callable

import pytest

from django_belay import job
from django_belay.contract.outcome import Failed
from django_belay.models import Job
from tests.admin.helpers import insert
from tests.browser.conftest import AdminTab, drain_in_thread
from tests.integration.manual_worker import run

pytestmark = pytest.mark.django_db(transaction=True)


@job(kind="browser.send_receipt", backoff=[3000])
def send_receipt(order: dict[str, str]) -> None:
    raise smtplib.SMTPRecipientsRefused({order["email"]: (451, b"Try again later")})


def test_retry_only_the_smtp_failures_without_javascript(open_tab: Callable[..., AdminTab]) -> None:
    smtp = {send_receipt.using(max_attempts=attempts).enqueue({"email": "a@b"}).id for attempts in (1, 1, 5)}
    send_receipt.using(max_attempts=1).enqueue({})
    drain_in_thread(with_scheduled=False)
    page = open_tab(java_script_enabled=False).open("/admin/belay/failure/?queue=default")
    page.get_by_text("KeyError · browser.send_receipt").wait_for()
    assert page.get_by_label("Select all groups").is_hidden()
    page.locator("summary", has_text="Try again later").click()
    page.locator("pre:visible", has_text="raise smtplib.SMTPRecipientsRefused").wait_for()
    page.get_by_role("checkbox", name="SMTPRecipientsRefused").check()
    page.get_by_role("button", name="Retry").click()
    page.get_by_text("whose last error is “smtplib.SMTPRecipientsRefused”").wait_for()
    page.get_by_role("button", name="Retry 3 jobs").click()
    page.get_by_text("3 jobs were retried.").wait_for()
    page.wait_for_load_state()
    assert page.url.endswith("/failure/?queue=default")
    assert page.get_by_role("checkbox", name="SMTPRecipientsRefused").count() == 0
    assert {job.pk for job in Job.objects.ready()} == smtp


def test_eight_groups_fit_on_a_laptop_and_are_dismissed_together(open_tab: Callable[..., AdminTab]) -> None:
    for number in range(12):
        insert(kind=f"shop.billing.tasks.send_invoice_{number}")
        error = {"type": "requests.exceptions.ConnectionError", "error": "Max retries exceeded. " * 20}
        run(Failed(error={**error, "location": "shop.billing.tasks:120 in send", "traceback": "Traceback"}))
    tab = open_tab(viewport={"width": 1366, "height": 768})
    page = tab.open("/admin/belay/failure/")
    count_visible = "rows => rows.filter(row => row.getBoundingClientRect().bottom <= innerHeight).length"
    assert page.locator(".belay-failures tbody tr").evaluate_all(count_visible) >= 8
    page.get_by_label("Select all groups").check()
    tab.assert_accessible()
    page.get_by_role("button", name="Dismiss").click()
    page.get_by_role("button", name="Dismiss 12 jobs").click()
    page.get_by_text("No failures need attention.").wait_for()
    page.get_by_role("link", name="Include dismissed and expected").click()
    page.get_by_role("columnheader", name="Dismissed").wait_for()
    page.wait_for_load_state()
    assert page.locator(".belay-failures tbody tr").count() == 12
