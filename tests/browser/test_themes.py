"""An operator's session under each third-party theme, on a second admin site."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_belay.admin import JobAdmin
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from tests.admin.themes import use_theme
from tests.app import jobs
from tests.browser.conftest import AdminTab
from tests.browser.demo import create_demo
from tests.browser.screenshots import PAGES

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize("theme", ["unfold", "jazzmin"])
def test_find_and_cancel_jobs(
    open_tab: Callable[..., AdminTab], monkeypatch: pytest.MonkeyPatch, theme: str
) -> None:
    monkeypatch.setattr(JobAdmin, "list_per_page", 3)
    receipt = jobs.send_receipt.enqueue(7)
    jobs.echo.enqueue_many([{"value": number} for number in range(5)])
    wait_for_index()
    with use_theme(theme, ("admin", "ops")):
        tab = open_tab(color_scheme="dark", viewport={"width": 390, "height": 800})
        page = tab.open("/ops/belay/job/")
        content = page.locator("#content-main")
        content.get_by_role("link", name="default", exact=True).click()
        content.get_by_label("Find").fill("belay_testapp")
        content.get_by_role("button", name="Search").click()
        page.wait_for_url("**q=belay_testapp*")
        content.get_by_role("link", name="Older jobs").click()
        page.wait_for_url("**older*")
        content.locator(".action-select").first.check()
        content.get_by_text("1 of 2 selected").wait_for()
        content.get_by_label("Select all objects on this page for an action").check()
        content.get_by_role("button", name="Select all matching jobs on all pages").click()
        content.get_by_label("Action:").select_option(label="Cancel")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        tab.assert_accessible("#content-main")
        content.get_by_role("button", name="Go").click()
        content.get_by_role("button", name="Cancel 5 jobs").click()
        page.get_by_text("5 jobs were cancelled.").wait_for()
        assert Job.objects.cancelled().count() == 5

        tab.open(f"/ops/belay/job/{receipt.id}/change/")
        receipt.cancel()
        content.locator(".belay-why .belay-cancelled").wait_for()
        assert content.get_by_role("link", name="mail").get_attribute("href").startswith("/ops/")


#: Returns the labels of the buttons that are too small for them, or whose text has little contrast.
UNREADABLE = """buttons => {
  const brightness = color => color.match(/[\\d.]+/g).slice(0, 3).reduce((sum, part) => sum + part / 3, 0);
  return buttons.filter(button => {
    const { color, backgroundColor } = getComputedStyle(button);
    const isFaint = Math.abs(brightness(color) - brightness(backgroundColor)) < 90;
    return isFaint || button.scrollWidth > button.clientWidth + 1 || button.scrollHeight > button.clientHeight + 1;
  }).map(button => button.textContent);
}"""


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_buttons_are_readable_under_grappelli(open_tab, belay_clock, scheme):
    ids = create_demo(belay_clock)
    with use_theme("grappelli"):
        tab = open_tab(color_scheme=scheme)
        for name in ("approvals", "failures", "job"):
            page = tab.open(f"/admin/belay/{PAGES[name].format(**ids)}")
            buttons = page.locator(".belay-page button.button:visible")
            assert buttons.count(), name
            assert buttons.evaluate_all(UNREADABLE) == [], name
        tab.open("/admin/belay/approval/").get_by_role("button", name="Approve").first.click()
        approve = page.get_by_role("button", name="Approve")
        page.get_by_text("approved").first.wait_for()
        assert approve.count() == 1
