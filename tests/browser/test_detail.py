"""The job, job tree and workflow pages in a browser."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_belay import Workflow, conf
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Awaiting, Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import NewStep
from django_belay.testing import simulated_time
from tests.admin.job_log_helpers import store_log
from tests.admin.themes import use_theme
from tests.app import jobs, timeline_jobs
from tests.browser.conftest import AdminTab, drain_in_thread, each_display
from tests.integration.manual_worker import ack, claim, run, storage

pytestmark = pytest.mark.django_db(transaction=True)


def test_job_page_updates_without_reloading(tab: AdminTab) -> None:
    job = jobs.echo.enqueue("done")
    (claimed,) = claim()
    wait_for_index()
    page = tab.open(f"/admin/belay/job/{job.id}/change/")
    page.get_by_text("All columns").click()
    page.evaluate("window.notReloaded = true")
    storage().append_event(job.id, {"progress": 0.5}, now=conf.clock().now())
    page.get_by_text('{"progress": 0.5}').wait_for()
    assert page.get_by_role("rowheader", name="leased_by").is_visible()  # Expanded sections stay open.
    ack(claimed, Failed(error={"error": "no more ink"}))
    page.get_by_text("no more ink").first.wait_for()
    assert page.locator("#belay-live").text_content() == "failed"
    assert page.evaluate("window.notReloaded")
    assert page.locator("[data-belay-follow]").count() == 0


@pytest.mark.parametrize("theme", ["django", "unfold"])
def test_cause_of_a_failure_in_step_100_is_on_the_first_screen(open_tab: Any, theme: str) -> None:
    job = timeline_jobs.import_rows.enqueue(message="The date is invalid. " * 80 + "\nSee above." * 20)
    drain_in_thread()
    wait_for_index()
    with use_theme(theme):
        tab = open_tab(viewport={"width": 1366, "height": 768})
        page = tab.open(f"/admin/belay/job/{job.id}/change/")
        summary = page.locator(".belay-summary")
        for element in (
            summary.get_by_text("write#100", exact=True),
            summary.locator(".belay-last-error", has_text="ValueError: The date is invalid."),
            summary.locator(".belay-location", has_text="timeline_jobs.py"),
            summary.get_by_text("raise ValueError(message)", exact=True),
            summary.get_by_role("button", name="Retry", exact=True),
        ):
            box = element.bounding_box()
            assert 0 < box["y"] < box["y"] + box["height"] <= 768, element
        page.get_by_role("link", name="×49").click()
        page.wait_for_url("**row=*")
        page.get_by_text("write#4", exact=True).click()
        assert page.get_by_role("button", name="Fork from here").count() == 1
        tab.assert_accessible("#content-main")


def test_job_page_works_without_javascript(open_tab: Any) -> None:
    job = jobs.echo.enqueue("done")
    page = open_tab(java_script_enabled=False).open(f"/admin/belay/job/{job.id}/change/")
    assert page.get_by_text("Due since").is_visible()


@pytest.mark.parametrize("width", [1280, 390])
def test_long_names_do_not_overflow(open_tab: Any, width: int) -> None:
    name, now = "import" * 20, conf.clock().now()
    storage().insert_jobs([NewJob(kind=name, queue=name, workflow_id=name, wf_name=name)], now=now)
    (job,) = claim(name)
    storage().put_step(job.id, NewStep(name=name, value=b"1"), now=now)
    ack(job, Awaiting(scope="x", name=name, read_scopes=("x",)))
    wait_for_index()
    tab = open_tab(viewport={"width": width, "height": 800})
    for path in (f"job/{job.id}/change/", f"job/workflow/?id={name}", f"queue/{name}/change/", "overview/"):
        page = tab.open(f"/admin/belay/{path}")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path


def test_root_job_is_visible_in_tall_graph(tab: AdminTab) -> None:
    parent = jobs.echo.enqueue(1)
    children = [NewJob(kind="k", parent_id=parent.id) for _ in range(40)]
    storage().insert_jobs(children, now=conf.clock().now())
    wait_for_index()
    first = tab.open(f"/admin/belay/job/{parent.id}/tree/").locator(".belay-box").first
    below = (
        "box => box.getBoundingClientRect().y - box.closest('.belay-graph').getBoundingClientRect().bottom"
    )
    assert first.evaluate(below) < 0


def test_graph_labels_stay_inside_nodes_in_rtl_layout(tab: AdminTab, settings: Any) -> None:
    settings.LANGUAGE_CODE = "he"
    job = jobs.echo.enqueue(1)
    wait_for_index()
    box = tab.open(f"/admin/belay/job/{job.id}/tree/").locator(".belay-box")
    inside = "box => box.querySelector('text').getBBox().x - box.querySelector('rect').getBBox().x"
    assert box.evaluate(inside) > 0


def test_bidirectional_name_is_not_split(tab: AdminTab) -> None:
    name, now = "world שלום", conf.clock().now()
    (job,) = storage().insert_jobs([NewJob(kind="k", workflow_id=name, wf_name="שלום a")], now=now)
    wait_for_index()
    page = tab.open(f"/admin/belay/job/{job.job_id}/change/")
    gap = """link => [...link.getClientRects()].reduce((left, part) => left - part.width,
                                                        link.getBoundingClientRect().width)"""
    assert page.get_by_role("link", name=name).evaluate(gap) < 1


@each_display
def test_detail_pages_are_accessible(open_tab: Any, display: dict[str, Any]) -> None:
    job = timeline_jobs.story.enqueue(title="night")
    flow = Workflow("release")
    tests = [flow.add(name, jobs.plain, 1, deps=["build"]) for name in ("unit tests", "browser tests")]
    flow.add("build", jobs.plain, 1)
    flow.add("changelog", jobs.echo.using(queue="mail"), 1)
    flow.add("publish", jobs.plain, 1, deps=[*tests, "changelog"])
    flow.add("announce", jobs.plain, 1, deps=["publish"])
    handle = flow.enqueue()
    run(Failed(error={"error": "no more paper", "traceback": "Traceback"}), queue="mail")
    drain_in_thread()
    wait_for_index()
    tab = open_tab(**display)
    pages = {
        "job": f"{job.id}/change/",
        "tree": f"{job.id}/tree/",
        "workflow": f"workflow/?id={handle.id}",
    }
    # drain() skipped a ten-minute sleep, so view the pages at a time after it.
    with simulated_time(conf.clock().now() + timedelta(minutes=15)):
        for path in pages.values():
            page = tab.open(f"/admin/belay/job/{path}")
            tab.assert_accessible()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@each_display
def test_log_follows_a_running_job(open_tab: Any, display: dict[str, Any]) -> None:
    job = jobs.echo.enqueue("done")
    (claimed,) = claim()
    texts = [f"Fetched page {number}" for number in range(60)]
    store_log(claimed, *texts)
    tab = open_tab(**display)
    page = tab.open(f"/admin/belay/job/{job.id}/change/")
    section = page.get_by_role("region", name="Log", exact=True)
    assert section.get_by_role("heading", name="Attempt 1, step fetch#1").count() == 1
    store_log(claimed, *texts, "long" * 200, "Traceback:\n  File", "<i>newest</i>")
    section.get_by_text("<i>newest</i>").wait_for()
    page.locator("[data-belay-refreshing] button").click()
    newest, box = (
        section.get_by_text("<i>newest</i>").bounding_box(),
        section.get_by_role("group").bounding_box(),
    )
    assert box["y"] < newest["y"] < box["y"] + box["height"]
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    tab.assert_accessible(".belay-log")
