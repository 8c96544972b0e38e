"""Finding a stuck workflow in a browser."""

from __future__ import annotations

from typing import Any

import pytest

from django_belay import Batch, Workflow
from django_belay.admin import WorkflowListAdmin
from django_belay.contract.outcome import Failed, Succeeded
from tests.app import jobs
from tests.browser.conftest import each_display
from tests.integration.manual_worker import park, run

pytestmark = pytest.mark.django_db(transaction=True)


@each_display
def test_find_an_old_stuck_workflow(open_tab: Any, monkeypatch: pytest.MonkeyPatch, display: Any) -> None:
    monkeypatch.setattr(WorkflowListAdmin, "list_per_page", 3)
    flow = Workflow(id="order-4711")
    flow.add("ship", jobs.echo, 2, deps=[flow.add("charge", jobs.echo, 1)])
    flow.enqueue()
    park("paid")
    for name, size in (("thumbnails" * 12, 2), ("newsletter", 2), ("import", 6)):
        batch = Batch(name=name)
        batch.add_many(jobs.echo, [{"value": 1}] * size)
        batch.enqueue()
        run(Succeeded(b"1"))
        run(Failed(error={"error": "boom"}))
    park("reviewed")
    tab = open_tab(**display)
    page = tab.open("/admin/belay/job/")
    page.locator(".belay-nav").get_by_role("link", name="Workflows").click()
    page.get_by_text("2 of 6 finished").wait_for()
    tab.assert_accessible()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.get_by_role("link", name="Older workflows").click()
    page.get_by_role("link", name="Newest workflows").click()
    page.get_by_role("link", name="Unfinished").click()
    page.get_by_text("charge · Waiting for signal paid with no timeout.").wait_for()
    page.get_by_role("link", name="order-4711").click()
    page.get_by_role("heading", name="Workflow order-4711").wait_for()
