"""Running a job by hand in a browser."""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from typing import Any, Literal

import pytest

from django_belay import client, job

pytestmark = pytest.mark.django_db(transaction=True)


@job(kind="shop.issue_voucher")
def issue_voucher(
    email: str,
    amount: Decimal,
    currency: Literal["EUR", "USD"] = "EUR",
    valid_until: date | None = None,
    notify: bool = True,
    products: list[int] | None = None,
) -> None:
    """Create a voucher and send it to a customer.

    Without products, the voucher applies to the whole shop.
    """


def test_find_a_kind_correct_an_error_and_run_it(open_tab: Any) -> None:
    tab = open_tab(color_scheme="dark", viewport={"width": 390, "height": 800})
    page = tab.open("/admin/belay/job/add/")
    page.get_by_role("searchbox", name="Name or description").fill("voucher")
    page.get_by_role("button", name="Search").click()
    page.wait_for_url("**/?q=voucher")
    tab.assert_accessible()
    page.get_by_role("link", name="shop.issue_voucher").click()
    page.get_by_label("email").fill("jane@example.com")
    page.get_by_label("amount").fill("ten")
    page.get_by_label("currency").select_option("USD")
    page.get_by_role("button", name="Run job").click()
    page.get_by_text("'ten' is not a number.").wait_for()
    tab.assert_accessible()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.get_by_label("amount").fill("10.50")
    page.get_by_role("button", name="Run job").dblclick()
    page.wait_for_url("**/change/")
    [handle] = client.list_jobs()
    assert handle.job.input == {"email": "jane@example.com", "amount": "10.50", "currency": "USD"}
