"""Answering approval requests and forking a job in a browser."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest
from django import forms

from django_belay import Budget, Cost, approvals, client, job, step
from tests.browser.conftest import AdminTab, drain_in_thread

pytestmark = pytest.mark.django_db(transaction=True)


class RefundForm(forms.Form):
    amount = forms.DecimalField(max_value=500, initial=Decimal("49.90"), help_text="In euros.")
    notify_customer = forms.BooleanField(required=False, initial=True)


@job(kind="shop.refund_order")
def refund_order(order_id: int) -> str:
    decision = approvals.request(f"Refund order {order_id}?", form=RefundForm)
    return f"{decision.approved} {decision.data['amount']} {decision.by}"


@step(cost=Cost(usd="0.40"))
def summarize(page: int) -> str:
    return f"Summary of page {page}"


@job(kind="reports.research", budget=Budget(usd="0.50"))
def research() -> list[str]:
    return [summarize(page) for page in range(3)]


def test_approve_a_refund_in_two_clicks_from_the_overview(open_tab: Any) -> None:
    other, job_id = (refund_order.enqueue(order_id).id for order_id in (4711, 4712))
    drain_in_thread()
    tab = open_tab(color_scheme="dark", viewport={"width": 390, "height": 800})
    page = tab.open("/admin/belay/overview/")
    page.locator('#content-main a[href="/admin/belay/approval/"]').first.click()
    page.get_by_role("article").first.wait_for()
    tab.assert_accessible()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.get_by_role("article", name="Refund order 4711?").get_by_label("Comment").press("Enter")
    page.get_by_role("article", name="Refund order 4712?").get_by_role("button", name="Approve").click()
    page.get_by_text(f"Approved request “Refund order 4712?” of job {job_id}.").wait_for()
    drain_in_thread()
    assert client.get(job_id).result(timeout=0) == "True 49.90 operator"
    assert client.get(other).state == "awaiting"


def test_fork_from_the_timeline(tab: AdminTab) -> None:
    job_id = research.enqueue().id
    drain_in_thread()
    page = tab.open(f"/admin/belay/job/{job_id}/change/")
    page.get_by_text("More actions").click()
    page.locator(".belay-timeline summary", has_text="summarize#2").click()
    tab.assert_accessible()
    page.get_by_role("button", name="Fork from here").click()
    assert page.get_by_label("Run again from").input_value() == "summarize#2"
    tab.assert_accessible()
    page.get_by_role("button", name="Fork 1 job").click()
    page.get_by_text("Forked from", exact=True).wait_for()
    [fork] = client.list_jobs(states=["ready"])
    assert [record.name for record in client.get_steps(fork.id)] == ["summarize#1"]
