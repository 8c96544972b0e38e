"""The JavaScript in the manual, against a WSGI server."""

import re
from contextlib import suppress
from datetime import timedelta

import pytest
from django.http import HttpResponse
from django.template import Context, Engine
from django.urls import path
from django.utils import timezone

from django_belay import job
from django_belay.contrib import sse
from django_belay.records.retention import RetentionPolicy
from tests.browser.conftest import drain_in_thread
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.manual_worker import storage
from tests.integration.repository.tutorial import blocks
from tests.prerequisites import ROOT

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.urls(__name__),
    pytest.mark.usefixtures("restore_registry"),
]

RECORDERS = """
    const seen = [], showEvent = showProgress = showResult = (value) => seen.push(value);
    const showError = (status) => seen.push(status);
    const schedule = window.setTimeout;
    window.setTimeout = (callback, ms, ...args) => schedule(callback, ms === 2000 ? 20 : ms, ...args);
    const unclosed = new EventSource("/jobs/17/events/");
"""


def find_block(page, language):
    (text,) = (block.text for block in blocks(ROOT / "docs" / page) if block.language == language)
    return text


def show_page(request, job_id):
    bar = Engine().from_string(find_block("patterns/progress-bar.md", "html"))
    script = re.sub(r"\b17\b", str(job_id), RECORDERS + find_block("how-to/progress.md", "js"))
    return HttpResponse(bar.render(Context({"album": {"job_id": job_id}})) + f"<script>{script}</script>")


urlpatterns = [
    path("<int:job_id>/", show_page),
    path("jobs/<int:job_id>/", sse.job_status, name="album-job"),
    path("jobs/<int:job_id>/events/", sse.event_stream, {"published": True}),
]


def test_documented_scripts_follow_a_job_across_reconnections(tab, monkeypatch):
    monkeypatch.setattr(sse, "RETRY", b"retry: 20\n\n")

    @job(kind="progress.count")
    def count(ctx):
        ctx.emit("a")
        ctx.publish({"done": 1, "total": 2})
        ctx.wait_signal("go")
        ctx.emit("b")

    handle = count.enqueue()
    drain_in_thread()
    page = tab.open(f"/{handle.id}/")
    page.wait_for_function("seen.length === 2 && document.querySelector('progress').position === 0.5")
    for _ in range(4):
        page.wait_for_event("requestfinished")
    handle.signal("go")
    drain_in_thread()
    page.wait_for_function("seen.length === 4 && unclosed.readyState === 2")
    assert page.evaluate("seen") == ["a", {"done": 1, "total": 2}, "b", "succeeded"]
    page.get_by_text("succeeded").wait_for()


def open_waiting_job(tab, monkeypatch):
    monkeypatch.setattr(sse, "RETRY", b"retry: 20\n\n")

    @job(kind="progress.wait", max_attempts=1)
    def wait(ctx):
        ctx.emit("a")
        if ctx.wait_signal("go") == "fail":
            raise ValueError
        ctx.emit("b")

    handle = wait.enqueue()
    drain_in_thread()
    page = tab.open(f"/{handle.id}/")
    page.wait_for_function("seen.length === 1 && document.querySelector('output').value === 'awaiting'")
    return handle, page


def ignore_failed_requests(tab):
    tab.errors[:] = [error for error in tab.errors if not re.match("Failed to load|EventSource", error)]


@pytest.mark.parametrize(
    ("ending", "text", "last"),
    [
        ("pruned", "This job no longer exists.", 404),
        ("denied", "You can't view this job.", 403),
        ("redirected", "Log in again.", 0),
        ("failed", "failed", "failed"),
        ("cancelled", "cancelled", "cancelled"),
    ],
)
def test_documented_scripts_stop_and_say_why(tab, monkeypatch, ending, text, last):
    handle, page = open_waiting_job(tab, monkeypatch)
    if ending == "pruned":
        page.goto("about:blank")  # The scripts must not see the cancellation.
        handle.cancel()
        storage().prune_jobs(
            RetentionPolicy({"cancelled": timedelta(0)}), now=timezone.now() + timedelta(seconds=1)
        )
        tab.open(f"/{handle.id}/")
    elif ending == "denied":
        page.context.clear_cookies()
    elif ending == "redirected":
        page.route("**/jobs/**", lambda route: route.fulfill(status=302, headers={"Location": "/0/"}))
    elif ending == "failed":
        handle.signal("go", "fail")
        with suppress(Exception):
            drain_in_thread()
    else:
        handle.cancel()
    # The bar is hidden by the statement that follows its loop.
    page.wait_for_function(
        "last => document.querySelector('progress').hidden && seen.at(-1) === last", arg=last
    )
    page.evaluate("unclosed.close()")
    assert page.locator("output").inner_text() == text
    ignore_failed_requests(tab)


@pytest.mark.parametrize("outage", ["network", "server"])
def test_documented_scripts_resume_after_an_outage(tab, monkeypatch, outage):
    handle, page = open_waiting_job(tab, monkeypatch)
    page.evaluate("unclosed.close()")
    page.route(
        "**/jobs/**", lambda route: route.abort() if outage == "network" else route.fulfill(status=502)
    )
    page.get_by_text("Reconnecting…").wait_for()
    for _ in range(2):
        page.wait_for_event("request", lambda request: "/events/" in request.url)
    handle.signal("go")
    drain_in_thread()
    page.unroute("**/jobs/**")
    page.wait_for_function("seen.at(-1) === 'succeeded' && document.querySelector('progress').hidden")
    assert (page.evaluate("seen"), page.locator("output").inner_text()) == (
        ["a", "b", "succeeded"],
        "succeeded",
    )
    ignore_failed_requests(tab)
