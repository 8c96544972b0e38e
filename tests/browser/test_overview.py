"""Auto-refresh and layout of the overview page in a browser."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

import pytest

from django_belay import queues, schedules
from django_belay.contract import envelope
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Awaiting, Failed, Retried, Succeeded
from django_belay.storage.base import Ack, NewStep, NodeRow
from django_belay.testing.clock import SimClock
from tests.admin.overview_helpers import send_heartbeat
from tests.app import jobs
from tests.browser.conftest import DISPLAYS, AdminTab
from tests.browser.demo import create_demo
from tests.integration.manual_worker import claim, run, storage

pytestmark = pytest.mark.django_db(transaction=True)

REFRESH_URL = re.compile(r"/overview/part/")


def test_auto_refresh_keeps_focus(tab: AdminTab) -> None:
    jobs.echo.enqueue(1)
    tab.page.clock.install()
    page = tab.open("/admin/belay/overview/")
    ready = page.get_by_role("link", name="1", exact=True)
    ready.wait_for()
    page.locator("#belay-figures").get_by_role("link", name="default", exact=True).focus()
    jobs.echo.enqueue(2)
    jobs.send_receipt.enqueue(3)
    run(Failed(error={"error": "no answer"}), "mail")
    with page.expect_response(REFRESH_URL):
        page.clock.run_for(11_000)
    page.get_by_role("link", name="2", exact=True).wait_for()
    page.get_by_role("link", name="Failures 1", exact=True).wait_for()
    assert page.evaluate("document.activeElement.textContent") == "default"
    tab.assert_accessible()


def test_failed_refresh_is_reported_and_retried(tab: AdminTab) -> None:
    tab.page.clock.install()
    page = tab.open("/admin/belay/overview/")
    page.route(REFRESH_URL, lambda route: route.fulfill(status=503))
    with page.expect_response(REFRESH_URL):
        page.clock.run_for(11_000)
    page.get_by_text("No response from the server since").wait_for()
    tab.errors.clear()  # The browser logs the 503 as a console error.
    page.unroute(REFRESH_URL)
    with page.expect_response(REFRESH_URL):
        page.clock.run_for(21_000)
    page.get_by_text("No response from the server since").wait_for(state="detached")


def test_auto_refresh_can_be_paused(tab: AdminTab) -> None:
    tab.page.clock.install()
    page = tab.open("/admin/belay/overview/")
    requests: list[Any] = []
    page.on("request", lambda request: requests.append(request) if REFRESH_URL.search(request.url) else None)
    page.get_by_role("button", name="Pause auto-refresh").click()
    page.clock.run_for(60_000)
    assert requests == []
    with page.expect_response(REFRESH_URL):
        page.get_by_role("button", name="Resume auto-refresh").click()


def test_overview_works_without_javascript(open_tab: Callable[..., AdminTab]) -> None:
    jobs.echo.enqueue(1)
    tab = open_tab(java_script_enabled=False, viewport={"width": 390, "height": 800})
    page = tab.open("/admin/belay/overview/")
    page.get_by_role("heading", name="1 problem needs attention").wait_for()
    assert not page.get_by_role("button", name="Pause auto-refresh").is_visible()
    page.get_by_role("link", name="View due jobs").click()
    page.get_by_text("belay_testapp.echo").first.wait_for()


def test_overview_is_accessible(belay_clock: SimClock, open_tab: Callable[..., AdminTab]) -> None:
    # The clock is frozen so that heartbeats and leases don't expire on a slow machine.
    create_activity(belay_clock.now())
    belay_clock.advance(5)
    for display in DISPLAYS:
        tab = open_tab(**display)
        page = tab.open("/admin/belay/overview/")
        assert page.get_by_role("heading", name="4 problems need attention").is_visible()
        tab.assert_accessible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), display


def test_workers_and_queues_stay_above_the_fold(
    belay_clock: SimClock, open_tab: Callable[..., AdminTab]
) -> None:
    now = belay_clock.now()
    for number in range(20):
        storage().insert_jobs([NewJob(kind="k", queue=f"q{number}")], now=now - timedelta(hours=1))
        claimed_at = now - timedelta(minutes=number)
        send_heartbeat(incarnation=f"web-{number}:1", beat_at=now, claimed_at=claimed_at)
    page = open_tab(viewport={"width": 1366, "height": 768}).open("/admin/belay/overview/")
    for name, index in (("workers", 3), ("queues", 0)):
        row = page.locator(f"div[aria-labelledby=belay-{name}] tbody tr").nth(index).bounding_box()
        assert row["y"] + row["height"] <= 768


def test_limits_are_not_cut_off(belay_clock: SimClock, open_tab: Callable[..., AdminTab]) -> None:
    now = belay_clock.now()
    later = now + timedelta(days=1)
    rate = {"allowed": 2_000_000, "period": 60, "resource": "crm_requests", "per_key": True}
    queues.put("customer_imports", global_limit=2, partition=("input", "tenant"), rate=rate)
    for columns in ({}, {}, {}, {}, {"ready_at": later}, {"state": "held"}, {"state": "paused"}):
        job = NewJob(kind="k", queue="customer_imports", input={"tenant": "acme"}, **columns)
        storage().insert_jobs([job], now=now)
    run(Failed(error={"error": "no answer"}), "customer_imports")
    run(Retried(ready_at=later, error={"error": "no answer"}), "customer_imports")
    run(Awaiting(scope="s", name="go", read_scopes=("s",), deadline=None), "customer_imports")
    belay_clock.advance(500)
    tab = open_tab(viewport={"width": 1400, "height": 900})
    page = tab.open("/admin/belay/overview/")
    assert page.get_by_role("link", name="crm_requests per 60 s").count()
    boxes = page.locator(".belay-queues, .belay-queues td:last-child, .belay-queues td:last-child *")
    assert boxes.evaluate_all("all => all.filter(box => box.scrollWidth > box.clientWidth).length") == 0
    page.get_by_role("link", name="2 per tenant").click()
    page.get_by_role("rowheader", name="acme").wait_for()
    tab.assert_accessible()


def test_limits_fit_in_the_manuals_picture(belay_clock: SimClock, open_tab: Callable[..., AdminTab]) -> None:
    create_demo(belay_clock)
    page = open_tab(viewport={"width": 1280, "height": 900}).open("/admin/belay/overview/")
    assert page.get_by_role("link", name="llm_tokens per 60 s").count()
    assert page.locator(".belay-queues").evaluate("box => box.scrollWidth - box.clientWidth") == 0


def create_activity(now: datetime) -> None:
    """Create an hour of history in three queues, a healthy and a stalled worker, and two schedules."""
    rng, store = random.Random(5), storage()
    for queue, kind, count, failure_rate in (
        ("default", "shop.send_receipt", 90, 0.02),
        ("mail", "shop.newsletter", 40, 0),
        ("ai", "research.summarize", 60, 0.2),
    ):
        for _ in range(count):
            at = now - timedelta(minutes=60 * rng.random())
            store.insert_jobs([NewJob(kind=kind, queue=queue)], now=at)
            (job,) = claim(queue, take=1, now=at)
            if queue == "ai":
                price = rng.randrange(10_000, 40_000)
                step = NewStep(name="ask", value=envelope.encode(None), usd_micros=price, tokens=price // 20)
                store.put_step(job.id, step, now=at)
            failed = Failed(error={"error": "HTTPError: 503 Service Unavailable"})
            outcome = failed if rng.random() < failure_rate else Succeeded(b"null")
            store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=at)
    queues.put(
        "ai", limit=10, global_limit=4, rate={"allowed": 2_000_000, "period": 60, "resource": "llm_tokens"}
    )
    store.insert_jobs([NewJob(kind="research.summarize", queue="ai")] * 42, now=now - timedelta(minutes=14))
    claim("ai", take=4, now=now)
    store.insert_jobs([NewJob(kind="shop.newsletter", queue="mail")] * 900, now=now)
    queues.pause("mail")
    store.insert_jobs([NewJob(kind="shop.remind", ready_at=now + timedelta(days=1))] * 120, now=now)
    limits = {"default": 10, "mail": 5, "ai": 10}
    for name, claimed_ago, running, ran in (("web-1:4711", 1, 4, 3120), ("web-2:977", 400, 0, 88)):
        stats = {"queues": limits, "running": running, "free": 100 - running, "ran": ran}
        store.heartbeat(
            NodeRow(
                incarnation=name,
                node=name.partition(":")[0],
                started_at=now - timedelta(hours=6),
                beat_at=now,
                claimed_at=now - timedelta(seconds=claimed_ago),
                facts=stats,
            )
        )
    schedules.put("nightly", "0 3 * * *", jobs.plain, {"number": 1}, timezone="Europe/Berlin")
    schedules.put("invoices", "0 6 1 * *", jobs.plain, {"number": 1}, timezone="UTC", paused=True)
