"""The figures after a bad release and a large batch, in a browser."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import pytest

from django_belay import Batch, Cost, db, job, step
from django_belay.engine.metrics.rollups import StoringRecorder
from django_belay.engine.services import Services
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import _drain
from django_belay.testing.clock import SimClock
from django_belay.workflows import call
from tests.app import jobs
from tests.browser.conftest import AdminTab, drain_in_thread
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db(transaction=True)

IS_FIXED = False


@step
def refund() -> None:
    raise AssertionError("A frozen order is not undone.")


@step(undo=refund, cost=Cost(usd="2.40"))
def charge() -> None:
    """Only the cost matters."""


@job(kind="release.order", max_attempts=1)
def order() -> None:
    charge()
    if not IS_FIXED:
        raise OSError


def read_kind(tab: AdminTab) -> dict[str, str]:
    table = tab.open("/admin/belay/history/").get_by_role("region", name="By kind")
    headings, cells = (
        table.locator(selector).all_text_contents() for selector in ("thead th", "tbody :is(th, td)")
    )
    return dict(zip(headings, cells, strict=True))


def test_release_that_froze_every_order(
    tab: AdminTab, belay_clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorder = StoringRecorder(db.rollup_store(storage()), belay_clock)
    monkeypatch.setattr(_drain, "Services", partial(Services, rollups=recorder))
    orders = [order.enqueue() for _ in range(10)]
    drain_in_thread()
    recorder.flush()
    row = read_kind(tab)
    assert (row["Frozen"], row["Failure rate"]) == ("10", "100%")
    belay_clock.advance(78)
    monkeypatch.setitem(globals(), "IS_FIXED", True)
    for handle in orders:
        handle.unfreeze()
    belay_clock.advance(1)
    drain_in_thread()
    recorder.flush()
    row = read_kind(tab)
    assert (row["Failure rate"], row["Wait p95"]) == ("50%", "1.0 s")
    tiles = tab.open("/admin/belay/overview/").locator(".belay-tile")
    assert tiles.locator(".belay-sum").all_inner_texts() == ["$24.00", "$24.00"]
    assert tiles.locator(".belay-shares dd").all_inner_texts() == ["$24.00"]


def test_large_batch(tab: AdminTab) -> None:
    batch = Batch(call(jobs.echo, 0), id="import")
    batch.add_many(jobs.echo.using(run_after=timedelta(hours=1)), [{"value": 1}] * 1_200)
    batch.enqueue()
    wait_for_index()
    page = tab.open("/admin/belay/workflowlist/")
    assert page.locator(".belay-workflow-states").text_content().split() == [
        "1",
        "held",
        "1,200",
        "scheduled",
    ]
    page.get_by_role("link", name="import", exact=True).click()
    row = page.locator("tbody tr", has_text="and 1,195 more")
    row.wait_for()
    assert page.locator(".belay-nav [aria-current]").all_inner_texts() == ["Workflows"]
    row.get_by_role("link").click()
    page.get_by_text("Waiting for 1,200 dependencies").wait_for()
    assert page.locator(".belay-chips li").last.inner_text() == "and 1,180 more"
