"""Managing schedules and queues in a browser."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.admin.models import LogEntry

from django_belay import queues, schedules
from django_belay.testing import override_belay
from tests.browser.conftest import AdminTab, each_display

pytestmark = pytest.mark.django_db(transaction=True)

ENTRY = {"expression": "@hourly", "kind": "belay_testapp.plain", "input": {"number": 1}}


def confirm(page: Any, action: str, title: str) -> None:
    page.get_by_role("button", name=action, exact=True).click()
    page.get_by_role("button", name=title).click()
    page.locator(".messagelist").wait_for()


def test_double_click_saves_a_schedule_once(tab: AdminTab) -> None:
    page = tab.open("/admin/belay/cron/add/")
    page.locator("#id_name").fill("digest")
    page.locator("#id_expression").fill("@hourly")
    page.locator("#id_kind").select_option("belay_testapp.plain")
    page.locator("#id_input").fill('{"number": 1}')
    page.get_by_role("button", name="Preview next runs").click()
    page.get_by_role("button", name="Save").wait_for()
    page.wait_for_load_state()
    # A browser merges two submissions in one task, so the second click comes a little later.
    page.get_by_role("button", name="Save").evaluate(
        "one => { one.click(); setTimeout(() => one.click(), 20); }"
    )
    page.locator(".messagelist, .errorlist").wait_for()
    assert page.locator(".messagelist, .errorlist").all_inner_texts() == ["Schedule saved."]
    assert LogEntry.objects.count() == 1


def test_run_pause_override_and_delete_a_schedule(tab: AdminTab) -> None:
    with override_belay(CRONS={"digest": ENTRY}):
        page = tab.open("/admin/belay/cron/digest/change/")
        confirm(page, "Run now", "Run digest now")
        assert page.locator("dt:text('Last run') + dd time").count() == 1
        confirm(page, "Pause", "Pause digest")
        page.locator("#id_expression").fill("@every 90s")
        page.get_by_role("button", name="Preview next runs").click()
        page.get_by_role("button", name="Save").click()
        confirm(page, "Delete", "Delete digest")
        page.get_by_text("follows its settings again, and is paused").wait_for()
        assert (schedules.get("digest").expression, schedules.get("digest").paused) == ("@hourly", True)


@each_display
def test_search_and_page_the_schedules(open_tab: Any, display: dict[str, Any]) -> None:
    tab = open_tab(**display)
    with override_belay(
        CRONS={f"{name}-{number:03}": ENTRY for name in ("r&d", "shop") for number in range(53)}
    ):
        page = tab.open("/admin/belay/cron/")
        page.get_by_role("searchbox", name="Name or job").fill("R&D")
        page.get_by_role("button", name="Search").click()
        page.get_by_text("Schedules 1 to 50 of 53").wait_for()
        page.get_by_role("link", name="Next page").click()
        page.get_by_text("Schedules 51 to 53 of 53").wait_for()
        tab.assert_accessible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        tab.open("/admin/belay/overview/").get_by_role("link", name="All schedules").click()
        page.get_by_text("Schedules 1 to 50 of 106").wait_for()


def test_set_and_clear_a_rate_limit_and_pause_the_queue(tab: AdminTab) -> None:
    page = tab.open("/admin/belay/queue/mail/change/")
    page.locator("#id_rate_allowed").fill("100/m")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Rate limit: 100 per 60 s").wait_for()
    page.locator("#id_rate_allowed").fill("")
    page.locator("#id_rate_period").fill("")
    page.locator("#id_partition_key").fill("tenant")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("This field is required when a partition key is set.").wait_for()
    page.locator("#id_partition_key").fill("")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Queue saved.").wait_for()
    assert queues.get("mail").effective.limits.rate is None
    confirm(page, "Pause", "Pause queue mail")
    assert page.get_by_role("button", name="Pause", exact=True).count() == 0
    page.get_by_role("link", name="Change history").click()
    page.get_by_text("Rate limit cleared (was 100).").wait_for()
