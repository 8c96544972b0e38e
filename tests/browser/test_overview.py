"""The overview as it is in front of somebody: it stays current, and works without a script."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_belay import queues, schedules
from django_belay.contract import envelope
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.storage.base import Ack, NewStep, NodeRow
from tests.app import jobs
from tests.browser.conftest import Desk
from tests.integration.manual_worker import claim, storage

pytestmark = pytest.mark.django_db(transaction=True)

PART = re.compile(r"/overview/part/")


def test_it_refreshes_itself_and_keeps_the_focus(desk: Desk) -> None:
    jobs.echo.enqueue(1)
    desk.page.clock.install()
    page = desk.open("/admin/belay/overview/")
    ready = page.get_by_role("link", name="1", exact=True)
    ready.wait_for()
    page.locator("#belay-figures").get_by_role("link", name="default", exact=True).focus()
    jobs.echo.enqueue(2)
    with page.expect_response(PART):
        page.clock.run_for(11_000)
    page.get_by_role("link", name="2", exact=True).wait_for()
    assert page.evaluate("document.activeElement.textContent") == "default"
    desk.check()


def test_it_says_that_it_has_no_answer(desk: Desk) -> None:
    desk.page.clock.install()
    page = desk.open("/admin/belay/overview/")
    page.route(PART, lambda route: route.fulfill(status=503))
    with page.expect_response(PART):
        page.clock.run_for(11_000)
    page.get_by_text("No answer since").wait_for()
    desk.errors.clear()  # the browser's own word for the 503
    page.unroute(PART)
    with page.expect_response(PART):
        page.clock.run_for(21_000)
    page.get_by_text("No answer since").wait_for(state="detached")


def test_it_can_be_stopped(desk: Desk) -> None:
    desk.page.clock.install()
    page = desk.open("/admin/belay/overview/")
    asked: list[Any] = []
    page.on("request", lambda request: asked.append(request) if PART.search(request.url) else None)
    page.get_by_role("button", name="Stop refreshing").click()
    page.clock.run_for(60_000)
    assert asked == []
    with page.expect_response(PART):
        page.get_by_role("button", name="Refresh again").click()


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_it_is_a_plain_page_without_a_script(open_desk: Callable[..., Desk], scheme: str) -> None:
    jobs.echo.enqueue(1)
    desk = open_desk(java_script_enabled=False, viewport={"width": 390, "height": 800}, color_scheme=scheme)
    page = desk.open("/admin/belay/overview/")
    page.get_by_role("heading", name="1 thing needs attention").wait_for()
    assert not page.get_by_role("button", name="Stop refreshing").is_visible()
    page.get_by_role("link", name="Jobs that are due").click()
    page.get_by_text("belay_testapp.echo").first.wait_for()


@pytest.mark.parametrize("look", [{}, {"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 800}}])
def test_a_busy_evening_is_for_everybody(open_desk: Callable[..., Desk], look: dict[str, Any]) -> None:
    make_evening()
    desk = open_desk(**look)
    page = desk.open("/admin/belay/overview/")
    page.get_by_role("heading", name="4 things need attention").wait_for()
    desk.check()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    if not look:
        desk.picture("desk")


def make_evening() -> None:
    """Three queues with an hour behind them, one of them in trouble; two workers, one stuck; two schedules."""
    chance, now, store = random.Random(5), timezone.now(), storage()
    for queue, kind, count, share in (
        ("default", "shop.send_receipt", 90, 0.02),
        ("mail", "shop.newsletter", 40, 0),
        ("ai", "research.summarise", 60, 0.2),
    ):
        for _ in range(count):
            at = now - timedelta(minutes=60 * chance.random())
            store.insert_jobs([NewJob(kind=kind, queue=queue)], now=at)
            (job,) = claim(queue, take=1, now=at)
            if queue == "ai":
                price = chance.randrange(10_000, 40_000)
                step = NewStep(name="ask", value=envelope.encode(None), usd_micros=price, tokens=price // 20)
                store.put_step(job.id, step, now=at)
            failed = Failed(error={"error": "HTTPError: 503 Service Unavailable"})
            outcome = failed if chance.random() < share else Succeeded(b"null")
            store.ack(Ack(lease=Lease.from_job(job), outcome=outcome), now=at)
    queues.put(
        "ai", limit=10, global_limit=4, rate={"allowed": 2_000_000, "period": 60, "resource": "llm_tokens"}
    )
    store.insert_jobs([NewJob(kind="research.summarise", queue="ai")] * 42, now=now - timedelta(minutes=14))
    claim("ai", take=4)
    store.insert_jobs([NewJob(kind="shop.newsletter", queue="mail")] * 900, now=now)
    queues.pause("mail")
    store.insert_jobs([NewJob(kind="shop.remind", ready_at=now + timedelta(days=1))] * 120, now=now)
    limits = {"default": 10, "mail": 5, "ai": 10}
    for name, claimed_ago, running, ran in (("web-1:4711", 1, 4, 3120), ("web-2:977", 400, 0, 88)):
        facts = {"queues": limits, "running": running, "free": 100 - running, "ran": ran}
        store.heartbeat(
            NodeRow(
                incarnation=name,
                node=name.partition(":")[0],
                started_at=now - timedelta(hours=6),
                beat_at=now,
                claimed_at=now - timedelta(seconds=claimed_ago),
                facts=facts,
            )
        )
    schedules.put("nightly", "0 3 * * *", jobs.plain, {"number": 1}, timezone="Europe/Berlin")
    schedules.put("invoices", "0 6 1 * *", jobs.plain, {"number": 1}, paused=True)
