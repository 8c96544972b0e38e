"""The workflow and job tree pages."""

from __future__ import annotations

import re
from html import unescape
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from django_belay import Batch, Workflow
from django_belay import client as belay
from django_belay.admin.graph import members
from django_belay.contract.outcome import Failed
from django_belay.testing import drain
from tests.admin.helpers import insert
from tests.app import jobs, timeline_jobs
from tests.integration.manual_worker import run

pytestmark = [pytest.mark.django_db, pytest.mark.release]


def boxes(page: str) -> dict[str, str]:
    """Return the URL of each node in the diagram, by label."""
    matches = re.findall(r'<(?:a href="([^"]*)"|g) class="belay-box[^>]*><title>([^<]*)</title>', page)
    return {unescape(label): unescape(url) for url, label in matches}


def lines(page: str) -> int:
    """Return the number of edges in the diagram."""
    return page.partition('class="belay-lines"')[2].partition("</g>")[0].count("<path")


def workflow(client: Client, workflow_id: str, **query: Any) -> str:
    response = client.get(reverse("admin:belay_job_workflow"), {"id": workflow_id, **query})
    assert response.status_code == 200
    return response.content.decode()


def test_workflow_has_diagram_and_table(admin_client: Client) -> None:
    flow = Workflow("release")
    build = flow.add("build", jobs.echo, 1)
    flow.add("publish <b>", jobs.echo, 2, deps=[build])
    handle = flow.enqueue()
    run(Failed(error={"error": "boom"}))
    page = workflow(admin_client, handle.id)
    build_id, publish_id = handle.job("build").id, handle.job("publish <b>").id
    assert [label.partition(" · ")[0] for label in boxes(page)] == [
        "build: failed",
        f"publish <b>: cancelled (belay_testapp.echo {publish_id})",
    ]
    assert list(boxes(page).values()) == [
        reverse("admin:belay_job_change", args=[job_id]) for job_id in (build_id, publish_id)
    ]
    assert lines(page) == 1
    assert re.search(rf'<tr id="job-{publish_id}">.*?<bdi>build</bdi>', page, re.S)
    assert "publish <b>" not in page


def test_long_names_are_shortened_in_the_middle(admin_client: Client) -> None:
    flow = Workflow("pictures")
    for number in (4711, 4712):
        flow.add(f"resize_the_pictures_of_customer {number}", jobs.echo, number)
    page = workflow(admin_client, flow.enqueue().id)
    assert re.findall(r'class="belay-name">([^<]*)<', page) == [
        "resize_the_…ustomer 4711", "resize_the_…ustomer 4712",
    ]  # fmt: skip


def test_similar_jobs_are_grouped(admin_client: Client) -> None:
    batch = Batch(jobs.summarise, name="nightly")
    batch.add_many(jobs.echo, [{"value": number} for number in range(80)])
    handle = batch.enqueue()
    failed = run(Failed(error={"error": "boom"}))
    page, name = workflow(admin_client, handle.id), f"belay_testapp.echo {failed.id}"
    listed = admin_client.get(reverse("admin:belay_job_changelist"), {"state": "failed"}).content.decode()
    assert page.count(f">{name}</a>") == 2  # Among the failed jobs, and in the table.
    assert not re.search(r">0</(a|bdi)>", page + listed)
    assert [re.sub(r"( · \d+ m?s)? \(.*", "", label) for label in boxes(page)] == [
        f"{name}: failed",
        "belay_testapp.echo: ready · 79 jobs",
        "on_complete: held",
    ]
    assert "and 69 more in this group" in page
    expanded = workflow(admin_client, handle.id, each=1)
    assert len(boxes(expanded)) == 81


def test_large_workflow_hides_succeeded_jobs(admin_client: Client) -> None:
    flow = Workflow("long")
    last = flow.add("0", jobs.echo, 0)
    for number in range(1, 70):
        last = flow.add(str(number), jobs.echo, number, deps=[last])
    handle = flow.enqueue()
    drain(limit=20)
    page = workflow(admin_client, handle.id)
    assert "Succeeded jobs are hidden (20)." in page
    assert len(boxes(page)) == 50
    assert len(boxes(workflow(admin_client, handle.id, each=1))) == 70


def test_oversized_graph_is_summarized(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch, django_assert_max_num_queries: Any
) -> None:
    monkeypatch.setattr(members, "MAX_NODES", 10)
    batch = Batch(jobs.summarise)
    batch.add_many(jobs.echo, [{"value": number} for number in range(40)])
    handle = batch.enqueue()
    run(Failed(error={"error": "boom"}))
    with django_assert_max_num_queries(9):
        page = workflow(admin_client, handle.id)
    assert "<svg width" not in page
    assert "Showing 10 of 41 jobs" in page
    assert re.search(r'1 <span class="belay-state belay-failed">.*39 <span', page)
    first_row = page.partition("<tbody>")[2].partition("</tr>")[0]
    assert "belay-failed" in first_row
    assert "</bdi> and 35 more" in page


@pytest.mark.parametrize(
    ("limit", "value", "summary"),
    [
        ("MAX_DEPTH", 1, "Showing 3 of 3+ jobs"),
        ("MAX_NODES", 2, "Showing 2 of 3+ jobs"),
        ("MAX_DEPTH", 2, None),
    ],
)
def test_tree_says_that_it_has_not_counted_some_descendants(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, summary: str | None
) -> None:
    monkeypatch.setattr(members, limit, value)
    root = insert()
    insert(parent_id=root)
    insert(parent_id=insert(parent_id=root))
    page = admin_client.get(reverse("admin:belay_job_tree", args=[root])).content.decode()
    assert ("Some descendants are not counted" in page) == bool(summary)
    assert (summary or "Jobs in the diagram") in page


def test_diagram_belongs_to_the_tab_of_its_list(admin_client: Client) -> None:
    job_id = insert(workflow_id="w")
    tree = admin_client.get(reverse("admin:belay_job_tree", args=[job_id])).content.decode()
    for page, tab in (workflow(admin_client, "w"), "Workflows"), (tree, "Jobs"):
        tabs = page.partition('class="belay-nav"')[2].partition("</nav>")[0]
        assert re.findall(r'aria-current="\w+">(\w+)', tabs) == [tab]


def test_tree_shows_parent_and_children(admin_client: Client) -> None:
    job = timeline_jobs.story.enqueue(title="x")
    drain(with_scheduled=True)
    page = admin_client.get(reverse("admin:belay_job_tree", args=[job.id])).content.decode()
    assert len(boxes(page)) == 3
    assert lines(page) == 2


@pytest.mark.postgres
def test_cycles_and_missing_dependencies_are_displayed(admin_client: Client) -> None:
    from tests.integration.storage.foreign_rows_helpers import insert

    row = {"workflow_id": "odd", "state": "held"}
    insert(**row, wf_name="a", wf_deps=["b"])
    insert(**row, wf_name="b", wf_deps=["a", "b"])
    insert(**row, wf_name="c", wf_deps=["pruned"])
    insert(**row, wf_name=None)
    insert(**{**row, "state": "hibernating"}, wf_name="c")
    page = workflow(admin_client, "odd")
    assert "The dependencies contain a cycle" in page
    assert "Missing dependencies: pruned." in page
    assert "pruned: no longer exists" in boxes(page)
    own_child = insert()
    belay.get(own_child)
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_jobs SET parent_id = id WHERE id = %s", [own_child])
    page = admin_client.get(reverse("admin:belay_job_tree", args=[own_child])).content.decode()
    assert len(boxes(page)) == 1


def test_unknown_workflow_returns_404(admin_client: Client) -> None:
    for query in ({}, {"id": "none"}, {"id": "\0"}):
        assert admin_client.get(reverse("admin:belay_job_workflow"), query).status_code == 404
