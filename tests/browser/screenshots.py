"""Save a screenshot of each admin page in each theme, and refresh the pictures in the manual.

Usage: python -m tests.browser.screenshots DIRECTORY [pytest arguments, such as -k unfold]

The script runs under pytest to use the database, web server and browser of the tests.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
PICTURES = ROOT / "docs/pictures"
#: The pages that appear in the manual.
MANUAL = ("overview", "failures", "approvals", "history", "jobs", "job", "workflow")
DISPLAYS = {
    "light": {},
    "dark": {"color_scheme": "dark"},
    "phone": {"viewport": {"width": 390, "height": 800}},
}
PAGES = {
    "overview": "overview/",
    "failures": "failure/",
    "approvals": "approval/",
    "history": "history/",
    "history-month": "history/?period=month",
    "jobs": "job/",
    "run": "job/add/",
    "run-form": "job/add/?kind=shop.create_invoice",
    "job": "job/{job}/change/",
    "job-waiting": "job/{approval}/change/",
    "tree": "job/{job}/tree/",
    "workflow": "job/workflow/?id={workflow}",
    "workflows": "workflowlist/",
    "queues": "queue/",
    "schedules": "cron/",
    "schedule": "cron/nightly/change/",
}


def visit_pages(tab: Any, ids: dict[str, object]) -> Iterator[str]:
    """Open each page in turn and yield its name."""
    for name, path in PAGES.items():
        page = tab.open(f"/admin/belay/{path.format(**ids)}")
        if name == "failures":
            page.locator(".belay-failures summary").first.click()
        shorten = "(all, root) => all.forEach(one => one.textContent = one.textContent.replaceAll(root, ''))"
        page.locator(".belay-failures pre, .belay-location span").evaluate_all(shorten, f"{ROOT}/")
        yield name
    tab.open("/admin/belay/cron/add/").get_by_role("button", name="Preview next runs").click()
    yield "schedule-errors"
    tab.open("/admin/belay/queue/ai/change/").get_by_role("button", name="Pause").click()
    yield "queue-confirm"
    tab.open("/admin/belay/queue/ai/change/").get_by_role("button", name="Save").click()
    yield "queue"
    page.get_by_role("link", name="Change history").click()
    yield "queue-history"
    tab.open("/admin/belay/job/?state=failed").locator("#action-toggle").check()
    page.get_by_label("Action:").select_option("retry")
    yield "jobs-selected"
    page.get_by_role("button", name="Go", exact=True).click()
    yield "confirm"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("django_belay.admin.actions.views.advance", lambda *args: True)
        page.route("**/run.js", lambda route: route.fulfill(body=""))
        page.locator(".submit-row .default").click()
        page.locator("#belay-run").wait_for()
        yield "progress"


def take_screenshot(page: Any, *, max_height: int) -> bytes:
    """Capture the whole page by enlarging the window, because ``full_page`` distorts the themes' menus."""
    page.wait_for_load_state()
    size = page.viewport_size
    height = min(page.evaluate("document.documentElement.scrollHeight"), max_height)
    page.set_viewport_size({**size, "height": height})
    picture: bytes = page.screenshot(animations="disabled")
    page.set_viewport_size(size)
    return picture


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("theme", ["django", "unfold", "jazzmin"])
def test_screenshots(open_tab: Any, belay_clock: Any, theme: str) -> None:
    # These modules need Django's settings, which pytest loads.
    from tests.admin.themes import use_theme
    from tests.browser.demo import create_demo

    directory = Path(os.environ["BELAY_SCREENSHOTS"])
    directory.mkdir(parents=True, exist_ok=True)
    ids, too_wide = create_demo(belay_clock), []
    with use_theme(theme):
        for display, options in DISPLAYS.items():
            tab = open_tab(**options)
            for name in visit_pages(tab, ids):
                # The manual does not need all 50 rows of the job list.
                picture = take_screenshot(tab.page, max_height=1100 if name == "jobs" else 10_000)
                (directory / f"{name}-{theme}-{display}.png").write_bytes(picture)
                if (theme, display) == ("django", "light") and name in MANUAL:
                    (PICTURES / f"admin-{name}.png").write_bytes(picture)
                if tab.page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                    too_wide.append((name, display))
    assert too_wide == []


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    os.environ["BELAY_SCREENSHOTS"] = sys.argv[1]
    sys.exit(pytest.main([__file__, "--require-tools", "--show-capture=no", *sys.argv[2:]]))
