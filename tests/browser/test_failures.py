"""Finding and retrying one group of failures in a browser."""

from __future__ import annotations

import smtplib

import pytest

from django_belay import job
from django_belay.models import Job
from tests.browser.conftest import AdminTab, drain_in_thread

pytestmark = pytest.mark.django_db(transaction=True)


@job(kind="browser.send_receipt", backoff=[3000])
def send_receipt(order: dict[str, str]) -> None:
    raise smtplib.SMTPRecipientsRefused({order["email"]: (451, b"Try again later")})


def test_retry_only_the_smtp_failures_in_three_clicks(tab: AdminTab) -> None:
    smtp = {send_receipt.using(max_attempts=attempts).enqueue({"email": "a@b"}).id for attempts in (1, 1, 5)}
    send_receipt.using(max_attempts=1).enqueue({})
    drain_in_thread(with_scheduled=False)
    page = tab.open("/admin/belay/overview/")
    page.get_by_role("link", name="View failures").click()
    page.get_by_text("KeyError · browser.send_receipt").wait_for()
    tab.assert_accessible()
    page.get_by_role("group", name="SMTPRecipientsRefused").get_by_role("button", name="Retry").click()
    page.get_by_role("button", name="Retry 3 jobs").click()
    page.get_by_text("3 jobs were retried.").wait_for()
    assert page.url.endswith("/failure/?queue=default")
    assert page.get_by_role("heading", name="SMTPRecipientsRefused").count() == 0
    assert {job.pk for job in Job.objects.ready()} == smtp
