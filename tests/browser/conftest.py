"""A real browser on the pages: headless Chromium, driven by Playwright, looked over by axe-core.

Debian has it as ``chromium``; ``npm install --prefix .venv/npm axe-core@4`` brings axe-core. Without them
these tests are skipped, in CI they fail.
"""

from __future__ import annotations

import os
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
from tests.prerequisites import ROOT

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
AXE = Path(os.environ.get("BELAY_AXE") or ROOT / ".venv/npm/node_modules/axe-core/axe.min.js")
PICTURES = ROOT / "docs/pictures"
#: What a reader of a page would stumble over; the rest is for whoever writes it.
SERIOUS = ("serious", "critical")
TIMEOUT_MS = 15_000


def missing(what: str) -> None:
    """Skip; in CI fail, where it has to be there."""
    if os.environ.get("CI"):
        pytest.fail(what)
    pytest.skip(what)


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    """One Chromium for all tests of a process."""
    playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    found = os.environ.get("BELAY_CHROMIUM") or next(filter(None, map(shutil.which, BROWSERS)), None)
    if found is None:
        missing("no Chromium: install Debian's package chromium, or name one in BELAY_CHROMIUM")
    with pytest.MonkeyPatch.context() as patch:
        # Playwright keeps an event loop in this thread, and Django takes that for async code.
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
        with playwright.sync_playwright() as driver:
            quiet = ["--disable-background-networking", "--disable-component-update", "--disable-quic"]
            chromium = driver.chromium.launch(executable_path=found, args=quiet)
            yield chromium
            chromium.close()


def work() -> None:
    """``drain()``, in a thread of its own: in the browser's event loop each job would open a connection."""

    def run() -> None:
        try:
            drain(with_scheduled=True)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()


class Desk:
    """The admin as one user has it in front of them.

    Attributes:
        page: Playwright's page. Whatever it prints to its console as an error fails the test.
    """

    def __init__(self, context: Any, url: str, options: pytest.Config) -> None:
        self.page = context.new_page()
        self.page.set_default_timeout(TIMEOUT_MS)
        self.url = url
        self.errors: list[str] = []
        self._options = options
        self.page.on("console", self._note)
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))

    def _note(self, message: Any) -> None:
        # The tests' site has no icon, which every browser asks for.
        if message.type == "error" and not message.location["url"].endswith("/favicon.ico"):
            self.errors.append(message.text)

    def open(self, path: str) -> Any:
        """Go to a path of the site; the page."""
        answer = self.page.goto(self.url + path)
        assert answer is not None
        assert answer.status < 400, f"{path}: {answer.status}"
        return self.page

    def check(self) -> None:
        """Nothing serious in the way of whoever uses a keyboard or a screen reader."""
        if not AXE.is_file():
            missing(f"no axe-core at {AXE}: npm install --prefix .venv/npm axe-core@4")
        self.page.add_script_tag(path=str(AXE))
        found = self.page.evaluate("axe.run(document, {resultTypes: ['violations']})")
        serious = [
            f"{one['id']} ({one['impact']}): {one['help']}: {[node['target'] for node in one['nodes']][:5]}"
            for one in found["violations"]
            if one["impact"] in SERIOUS
        ]
        assert serious == [], self.page.url

    def picture(self, name: str) -> None:
        """Keep the page for the documentation where ``--belay-pictures`` asks for it."""
        if self._options.getoption("--belay-pictures"):
            self.page.screenshot(path=str(PICTURES / f"{name}.png"), full_page=True)


@pytest.fixture
def open_desk(
    browser: Any, live_server: Any, request: pytest.FixtureRequest
) -> Iterator[Callable[..., Desk]]:
    """Opens the admin for a user: a superuser by default. Keywords are those of a browser context."""
    opened: list[tuple[Any, Desk]] = []

    def open_(user: User | None = None, **options: Any) -> Desk:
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
        desk = Desk(context, live_server.url, request.config)
        opened.append((context, desk))
        return desk

    yield open_
    for context, desk in opened:
        errors = desk.errors
        context.close()
        assert errors == []


@pytest.fixture
def desk(open_desk: Callable[..., Desk]) -> Desk:
    """The admin of a superuser."""
    return open_desk()
