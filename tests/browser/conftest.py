"""Fixtures that open the admin in headless Chromium with Playwright and check it with axe-core.

Install Chromium and run ``npm install --prefix .venv/npm axe-core@4``. If a tool is missing, the tests are
skipped, or fail under ``--require-tools``.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import connections
from django.test import Client

from django_belay.testing import drain
from tests.prerequisites import ROOT, missing_tool

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
AXE = Path(os.environ.get("BELAY_AXE") or ROOT / ".venv/npm/node_modules/axe-core/axe.min.js")
#: The axe-core impact levels that fail a test.
SERIOUS = ("serious", "critical")
TIMEOUT_MS = 60_000
#: Browser context options for a desktop, dark mode and a phone.
DISPLAYS = ({}, {"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 800}})
each_display = pytest.mark.parametrize(
    "display", [pytest.param(one, marks=pytest.mark.release) if one else one for one in DISPLAYS]
)


@pytest.fixture(scope="session")
def browser(pytestconfig: pytest.Config) -> Iterator[Any]:
    try:
        from playwright import sync_api as playwright
    except ImportError:
        missing_tool(pytestconfig, "Playwright is missing. Install the dev extra.")
    executable = os.environ.get("BELAY_CHROMIUM") or next(filter(None, map(shutil.which, BROWSERS)), None)
    if executable is None:
        missing_tool(pytestconfig, "Chromium is missing. Install it or set BELAY_CHROMIUM.")
    with pytest.MonkeyPatch.context() as patch:
        # Playwright runs an event loop in this thread, which triggers Django's async safety check.
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
        with playwright.sync_playwright() as driver:
            flags = ["--disable-background-networking", "--disable-component-update", "--disable-quic"]
            chromium = driver.chromium.launch(executable_path=executable, args=flags)
            yield chromium
            chromium.close()


def drain_in_thread(*, with_scheduled: bool = True) -> None:
    """Run ``drain()`` outside Playwright's event loop, where each job would open a new connection."""

    def run() -> None:
        try:
            drain(with_scheduled=with_scheduled)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()


class AdminTab:
    """A browser tab logged in to the admin. JavaScript and console errors fail the test."""

    def __init__(self, context: Any, url: str, config: pytest.Config) -> None:
        self.page = context.new_page()
        self.page.set_default_timeout(TIMEOUT_MS)
        self.url = url
        self.errors: list[str] = []
        self._config = config
        self.page.on("console", self._record_console_error)
        self.page.on("pageerror", lambda error: self.errors.append(error.stack or str(error)))

    def _record_console_error(self, message: Any) -> None:
        # Browsers request a favicon, which the test site doesn't have. Other hosts are blocked.
        url = message.location["url"]
        is_blocked = url.startswith("http") and not url.startswith(self.url)
        if message.type == "error" and not url.endswith("/favicon.ico") and not is_blocked:
            self.errors.append(message.text)

    def open(self, path: str) -> Any:
        """Navigate to ``path`` and return the Playwright page."""
        response = self.page.goto(self.url + path)
        assert response is not None
        assert response.status < 400, f"{path}: {response.status}"
        return self.page

    def assert_accessible(self, selector: str = "html") -> None:
        """Assert that axe-core finds no serious accessibility violations within an element."""
        if not AXE.is_file():
            missing_tool(self._config, f"{AXE} is missing. Run: npm install --prefix .venv/npm axe-core@4")
        self.page.wait_for_load_state()
        self.page.add_script_tag(path=str(AXE))
        results = self.page.evaluate("root => axe.run(root, {resultTypes: ['violations']})", selector)
        serious = [
            f"{violation['id']} ({violation['impact']}): {violation['help']}: {[node['target'] for node in violation['nodes']][:5]}"
            for violation in results["violations"]
            if violation["impact"] in SERIOUS
        ]
        assert serious == [], self.page.url


@pytest.fixture
def open_tab(
    browser: Any, live_server: Any, request: pytest.FixtureRequest
) -> Iterator[Callable[..., AdminTab]]:
    """A function that opens a tab, as a superuser by default. Keywords configure the browser context."""
    opened: list[tuple[Any, AdminTab]] = []

    def open_(user: User | None = None, **options: Any) -> AdminTab:
        if user is None:
            user = User.objects.filter(username="operator").first() or User.objects.create_superuser(
                "operator"
            )
        client = Client()
        client.force_login(user)
        context = browser.new_context(**{"viewport": {"width": 1280, "height": 900}, **options})
        context.add_cookies(
            [{"name": "sessionid", "value": client.cookies["sessionid"].value, "url": live_server.url}]
        )
        # Some themes load fonts from other hosts.
        context.route(re.compile(f"^(?!{re.escape(live_server.url)}/)"), lambda route: route.abort())
        tab = AdminTab(context, live_server.url, request.config)
        opened.append((context, tab))
        return tab

    yield open_
    for context, tab in opened:
        errors = tab.errors
        context.close()
        assert errors == []


@pytest.fixture
def tab(open_tab: Callable[..., AdminTab]) -> AdminTab:
    """A tab logged in as a superuser."""
    return open_tab()
