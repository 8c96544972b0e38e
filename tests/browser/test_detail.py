"""The page of a job and its relatives, as somebody has them in front of them."""

from __future__ import annotations

from typing import Any

import pytest

from django_belay import Workflow, conf
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Awaiting, Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.storage.base import NewStep
from tests.app import jobs, timeline_jobs
from tests.browser.conftest import Desk, work
from tests.integration.manual_worker import claim, end, run, storage

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_page_follows_its_job(desk: Desk) -> None:
    job = jobs.echo.enqueue("done")
    (claimed,) = claim()
    wait_for_index()
    page = desk.open(f"/admin/belay/job/{job.id}/change/")
    page.get_by_text("All columns").click()
    page.evaluate("window.isTheSame = true")
    storage().append_event(job.id, {"progress": 0.5}, now=conf.clock().now())
    page.get_by_text('{"progress": 0.5}').wait_for()
    assert page.get_by_role("rowheader", name="leased_by").is_visible()  # what was unfolded stays so
    end(claimed, Failed(error={"error": "no more ink"}))
    page.get_by_text("no more ink").first.wait_for()
    assert page.locator("#belay-live").text_content() == "failed"
    assert page.evaluate("window.isTheSame")
    assert page.locator("[data-belay-follow]").count() == 0


def test_without_scripts_it_is_a_plain_page(open_desk: Any) -> None:
    job = jobs.echo.enqueue("done")
    page = open_desk(java_script_enabled=False).open(f"/admin/belay/job/{job.id}/change/")
    assert page.get_by_text("Due since").is_visible()


@pytest.mark.parametrize("width", [1280, 390])
def test_long_names_stay_within_the_page(open_desk: Any, width: int) -> None:
    name, now = "import" * 20, conf.clock().now()
    storage().insert_jobs([NewJob(kind=name, queue=name, workflow_id=name, wf_name=name)], now=now)
    (job,) = claim(name)
    storage().put_step(job.id, NewStep(name=name, value=b"1"), now=now)
    end(job, Awaiting(scope="x", name=name, read_scopes=("x",)))
    wait_for_index()
    desk = open_desk(viewport={"width": width, "height": 800})
    for path in (f"job/{job.id}/change/", f"job/workflow/?id={name}", f"queue/{name}/change/", "overview/"):
        page = desk.open(f"/admin/belay/{path}")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path


def test_a_picture_begins_with_its_first_job(desk: Desk) -> None:
    parent = jobs.echo.enqueue(1)
    children = [NewJob(kind="k", parent_id=parent.id) for _ in range(40)]
    storage().insert_jobs(children, now=conf.clock().now())
    wait_for_index()
    first = desk.open(f"/admin/belay/job/{parent.id}/tree/").locator(".belay-box").first
    below = (
        "box => box.getBoundingClientRect().y - box.closest('.belay-graph').getBoundingClientRect().bottom"
    )
    assert first.evaluate(below) < 0


def test_a_picture_reads_from_left_to_right_in_hebrew(desk: Desk, settings: Any) -> None:
    settings.LANGUAGE_CODE = "he"
    job = jobs.echo.enqueue(1)
    wait_for_index()
    box = desk.open(f"/admin/belay/job/{job.id}/tree/").locator(".belay-box")
    inside = "box => box.querySelector('text').getBBox().x - box.querySelector('rect').getBBox().x"
    assert box.evaluate(inside) > 0


def test_a_name_from_right_to_left_keeps_together(desk: Desk) -> None:
    name, now = "world שלום", conf.clock().now()
    (job,) = storage().insert_jobs([NewJob(kind="k", workflow_id=name, wf_name="שלום a")], now=now)
    wait_for_index()
    page = desk.open(f"/admin/belay/job/{job.job_id}/change/")
    gap = """link => [...link.getClientRects()].reduce((left, part) => left - part.width,
                                                        link.getBoundingClientRect().width)"""
    assert page.get_by_role("link", name=name).evaluate(gap) < 1


@pytest.mark.parametrize("look", [{}, {"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 800}}])
def test_pages_are_for_everybody(open_desk: Any, look: dict[str, Any]) -> None:
    job = timeline_jobs.story.enqueue(title="night")
    flow = Workflow("release")
    tests = [flow.add(name, jobs.plain, 1, deps=["build"]) for name in ("unit tests", "browser tests")]
    flow.add("build", jobs.plain, 1)
    flow.add("changelog", jobs.echo.using(queue="mail"), 1)
    flow.add("publish", jobs.plain, 1, deps=[*tests, "changelog"])
    flow.add("announce", jobs.plain, 1, deps=["publish"])
    handle = flow.enqueue()
    run(Failed(error={"error": "no more paper", "traceback": "Traceback"}), queue="mail")
    work()
    wait_for_index()
    desk = open_desk(**look)
    pages = {
        "job": f"{job.id}/change/",
        "tree": f"{job.id}/tree/",
        "workflow": f"workflow/?id={handle.id}",
    }
    for name, path in pages.items():
        page = desk.open(f"/admin/belay/job/{path}")
        desk.check()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        if not look and name != "tree":
            desk.picture(f"desk-{name}")
