"""The jobs of an imaginary shop, for screenshots."""

from __future__ import annotations

import math
import random
import smtplib
from collections import Counter
from datetime import datetime, timedelta

from django import forms

from django_belay import Budget, Cost, Workflow, approvals, conf, job, queues, schedules, step
from django_belay.contract import envelope
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.db import rollup_store
from django_belay.engine.metrics.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.metrics.rollups import roll_up
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import Ack, NewStep, NodeRow
from django_belay.testing import SimClock
from tests.browser.conftest import drain_in_thread
from tests.integration.manual_worker import claim, storage

KINDS = [("default", "shop.create_invoice"), ("mail", "shop.send_receipt"), ("ai", "research.summarize")]
#: The kind, exception and message of some failures, how many there are, and over how many hours.
FAILURES = [
    ("shop.payout", "BankError", "The account is closed", 14, 2),
    ("shop.payout", "TimeoutError", "The bank did not respond within 30 seconds", 5, 20),
    ("shop.sync_stock", "ConnectionResetError", "Connection reset by peer", 9, 12),
    ("shop.sync_stock", "JSONDecodeError", "Expecting value: line 1 column 1 (char 0)", 2, 6),
]


class RefundForm(forms.Form):
    amount = forms.DecimalField(min_value=0, max_value=500, help_text="At most $500.")


@job(kind="shop.send_receipt", queue="mail", backoff=[900], max_attempts=5)
def send_receipt(order_id: int) -> None:
    raise smtplib.SMTPServerDisconnected("Connection unexpectedly closed")


@job(kind="shop.create_invoice", max_attempts=1)
def create_invoice(order_id: int, currency: str) -> float:
    """Create an order's invoice and send it to the customer."""
    return {"USD": 1.0, "EUR": 1.1}[currency]


@job(kind="shop.refund")
def refund(order_id: int, amount: str) -> bool:
    prompt = f"Refund ${amount} for order {order_id}?"
    return bool(
        approvals.request(prompt, timeout=timedelta(days=2), form=RefundForm, initial={"amount": amount})
    )


@job(kind="research.report", queue="ai", backoff=[5], budget=Budget(usd="1.00"))
def report(ctx, topic: str) -> None:
    ctx.step("search", lambda: ["example.org/prices", "example.org/trends"], cost=Cost(usd="0.15"))
    ctx.step("outline", lambda: "Prices, demand, outlook", cost=Cost(usd="0.25", tokens=4_200))
    if ctx.attempt == 1:
        raise TimeoutError("The model did not respond within 60 seconds")
    ctx.step("draft", lambda: "Coffee prices rose by 4%.", cost=Cost(usd="0.80", tokens=18_500))
    ctx.step("review", lambda: "Approved")


def _work(seconds: float) -> None:
    conf.clock().advance(seconds)  # type: ignore[attr-defined]


@step
def download(url: str) -> str:
    _work(4)
    return "imports/prices.csv"


@step
def read_batch(number: int) -> list[dict[str, str]]:
    _work(0.3)
    return [{"currency": "EURO" if number == 18 else "EUR"}]


@step(cost=Cost(usd="0.02"))
def convert(rows: list[dict[str, str]]) -> float:
    _work(0.7)
    return {"USD": 1.0, "EUR": 1.1}[rows[0]["currency"]]


@job(kind="shop.import_prices", max_attempts=1)
def import_prices(ctx, url: str) -> None:
    download(url)
    for number in range(1, 25):
        convert(read_batch(number))
        ctx.publish({"done": number, "total": 24})


@job(kind="release.run", max_attempts=1)
def run_stage(stage: str) -> None:
    if stage == "changelog":
        raise FileNotFoundError(2, "No such file or directory", "CHANGELOG.md")


def create_demo(clock: SimClock) -> dict[str, object]:
    """Create a month of activity that ends at the clock's time. Return the IDs of notable jobs."""
    _create_finished_jobs(clock.now())
    _create_failures(clock.now())
    _create_rollups(clock.now())
    job_id = import_prices.enqueue("https://example.org/prices.csv").id
    drain_in_thread(with_scheduled=False)
    report.enqueue(topic="coffee prices")
    flow = Workflow("release")
    for name, deps in {
        "build": [],
        "changelog": [],
        "unit tests": ["build"],
        "browser tests": ["build"],
        "publish": ["unit tests", "browser tests", "changelog"],
        "announce": ["publish"],
    }.items():
        flow.add(name, run_stage, name, deps=deps)
    ids = {"workflow": flow.enqueue().id, "job": job_id}
    for order_id in range(1001, 1024):
        send_receipt.enqueue(order_id)
        create_invoice.enqueue(order_id, "EURO" if order_id % 4 == 0 else "EUR")
    ids["approval"] = refund.enqueue(1007, "84.50").id
    refund.enqueue(1019, "240.00")
    for seconds in (10, 130):
        drain_in_thread(with_scheduled=False)
        clock.advance(seconds)
    _create_backlog(clock.now())
    wait_for_index()
    return ids


def _create_rollups(now: datetime) -> None:
    """Record 30 days of history with a daily rhythm, and a mail outage in the last 20 minutes."""
    rng, minutes = random.Random(5), {}
    end = int(now.timestamp()) // 60 * 60
    for age in (*range(60), *range(60, 30 * 24 * 60, 60)):
        start = end - 60 * age
        load = (1 if age < 60 else 60) * (3 + math.sin(start / 86_400 * math.tau) + math.sin(start / 99_999))
        for queue, kind in KINDS:
            runs = round(load * rng.uniform(0.7, 1.3)) + 1
            retried = runs if queue == "mail" and age < 20 else round(runs * rng.uniform(0, 0.06))
            counts = Counter(succeeded=runs - retried, retried=retried, failed=retried // 4)
            for _ in range(20):
                counts[WAIT_TIME.bucket(rng.lognormvariate(-1, 0.6))] += runs
                counts[RUN_TIME.bucket(rng.lognormvariate(2 if queue == "ai" else -1, 0.4))] += runs
            if queue == "ai":
                counts.update(usd_micros=runs * 1_000, tokens=runs * 900)
            minutes[start, queue, kind] = counts
    rollup_store(storage()).add(roll_up(minutes), writer="demo", batch=1, now=end)


def _create_finished_jobs(now: datetime) -> None:
    rng, store = random.Random(5), storage()
    ages = [timedelta(hours=24 * rng.random()) for _ in range(100)]
    ages += [timedelta(minutes=60 * rng.random()) for _ in range(150)]
    for age in sorted(ages, reverse=True):
        queue, kind = rng.choice(KINDS)
        finished = now - age
        started = finished - timedelta(seconds=rng.uniform(2, 20) if queue == "ai" else rng.uniform(0.1, 2))
        store.insert_jobs([NewJob(kind=kind, queue=queue)], now=started - timedelta(seconds=3 * rng.random()))
        (claimed,) = claim(queue, take=1, now=started)
        outcome: Failed | Succeeded = Succeeded(b"null")
        if queue == "ai":
            price = rng.randrange(10_000, 90_000)
            step = NewStep(name="ask", value=envelope.encode(None), usd_micros=price, tokens=price // 20)
            store.put_step(claimed.id, step, now=finished)
            if rng.random() < 0.1:
                outcome = Failed(error={"type": "HTTPError", "error": "503 Service Unavailable"})
        store.ack(Ack(lease=Lease.from_job(claimed), outcome=outcome), now=finished)


def _create_failures(now: datetime) -> None:
    rng = random.Random(5)
    for kind, exception, message, count, hours in FAILURES:
        for number in range(count):
            at = now - timedelta(hours=hours * rng.random())
            storage().insert_jobs([NewJob(kind=kind, input={"account_id": 200 + number})], now=at)
            (claimed,) = claim(take=1, now=at)
            error = {"type": exception, "error": message, "at": f"{at:%Y-%m-%dT%H:%M:%S.%fZ}"}
            storage().ack(Ack(lease=Lease.from_job(claimed), outcome=Failed(error=error)), now=at)


def _create_backlog(now: datetime) -> None:
    store = storage()
    rate = {"allowed": 2_000_000, "period": 60, "resource": "llm_tokens"}
    queues.put("ai", limit=10, global_limit=4, rate=rate)
    store.insert_jobs([NewJob(kind="research.summarize", queue="ai")] * 3, now=now - timedelta(seconds=20))
    claim("ai", take=2, now=now - timedelta(seconds=8))
    for name, ran in (("web-1", 3120), ("web-2", 2875)):
        stats = {"queues": {"default": 10, "mail": 5, "ai": 10}, "running": 1, "free": 24, "ran": ran}
        started_at = now - timedelta(hours=6)
        store.heartbeat(
            NodeRow(
                incarnation=f"{name}:4711",
                node=name,
                started_at=started_at,
                beat_at=now,
                claimed_at=now - timedelta(seconds=8),
                facts=stats,
            )
        )
    schedules.put("nightly", "0 3 * * *", report, {"topic": "sales"}, timezone="Europe/Berlin")
    schedules.put("release", "0 6 1 * *", run_stage, {"stage": "build"}, timezone="UTC", paused=True)
