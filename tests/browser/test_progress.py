"""The JavaScript in the manual, against a WSGI server."""

import re

import pytest
from django.http import HttpResponse
from django.template import Context, Engine
from django.urls import path

from django_belay import job
from django_belay.contrib import sse
from tests.browser.conftest import drain_in_thread
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.repository.tutorial import blocks
from tests.prerequisites import ROOT

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.urls(__name__),
    pytest.mark.usefixtures("restore_registry"),
]

RECORDERS = """
    const seen = [], showEvent = showProgress = showResult = (value) => seen.push(value);
    const showError = () => seen.push("error");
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
    page.wait_for_function("source.readyState === 2 && unclosed.readyState === 2")
    assert page.evaluate("seen") == ["a", {"done": 1, "total": 2}, "b", "succeeded"]
    page.get_by_text("succeeded").wait_for()
