"""The history page in a browser."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from datetime import timedelta

import pytest

from django_belay import db
from django_belay.admin.charts import midnight
from django_belay.engine.metrics.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.metrics.rollups import StoringRecorder
from django_belay.testing.clock import START, SimClock
from tests.browser.conftest import DISPLAYS, AdminTab
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db(transaction=True)

URL = "/admin/belay/history/"
SERIES = (("mail", "shop.send_receipt"), ("default", "shop.sync_stock"), ("ai", "support.answer_ticket"))


@pytest.fixture(autouse=True)
def _two_days_of_history(belay_clock: SimClock) -> None:
    """Record runs until now. Yesterday's spend is $0.25 per hour."""
    belay_clock.set(START)
    clock, generator = SimClock(midnight(belay_clock.now(), -1)), random.Random(1)
    recorder = StoringRecorder(db.rollup_store(storage()), clock)
    for hour in range((belay_clock.now() - clock.now()) // timedelta(hours=1) + 1):
        load = 2 + math.sin(hour / 4)
        for number, (queue, kind) in enumerate(SERIES):
            for _ in range(int(90 * load / (number + 1))):
                fails = generator.random() < (0.4 if hour in (20, 21) else 0.02)
                outcome = generator.choice(["retried", "retried", "failed"]) if fails else "succeeded"
                wait_s, run_s = (
                    generator.expovariate(4 / load**2),
                    generator.expovariate(2 / (number + 1) ** 2),
                )
                recorder.add(queue, kind, [outcome, WAIT_TIME.bucket(wait_s), RUN_TIME.bucket(run_s)])
        recorder.add(*SERIES[2], ["usd_micros"], 250_000 if hour < 24 else int(load * 200_000))
        recorder.add(*SERIES[2], ["tokens"], 50_000 if hour < 24 else int(load * 40_000))
        clock.advance(3600)
    recorder.flush()


def test_yesterdays_spend_is_one_click_from_the_overview(tab: AdminTab) -> None:
    page = tab.open("/admin/belay/overview/")
    page.locator(f'#content-main a[href^="{URL}"]').first.click()
    assert page.locator("#belay-spend-yesterday").inner_text() == "$6.00"
    page.get_by_role("link", name="$6.00").click()
    page.get_by_role("combobox", name="Queue").select_option("ai")
    page.get_by_role("button", name="Filter").click()
    page.wait_for_url("**queue=ai*")
    [row] = page.get_by_role("region", name="By kind").locator("tbody tr").all_inner_texts()
    assert "support.answer_ticket" in row
    assert "$6.00" in row


def test_page_is_accessible_and_fits_every_display(open_tab: Callable[..., AdminTab]) -> None:
    for display in DISPLAYS:
        tab = open_tab(**display)
        page = tab.open(URL)
        page.get_by_text("Chart data", exact=True).click()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        tab.assert_accessible()
