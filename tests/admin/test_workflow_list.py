"""The list of workflows and batches."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import pytest
from django.contrib import admin
from django.db import connection, connections, transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils.html import strip_tags

from django_belay import Batch, Workflow, approvals, client, job, queues, step
from django_belay.admin import JobAdmin, WorkflowListAdmin
from django_belay.admin.workflow_list import query
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.explanation import timers
from django_belay.explanation.waits import MAX_NAME_LOOKUPS
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, WorkflowList
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from django_belay.workflows import call
from tests.admin.helpers import insert, page_text, user_with
from tests.app import jobs
from tests.behaviour.operations import make_awaiting
from tests.integration.manual_worker import ack, claim, park, run, storage
from tests.project_kind import ADMIN

pytestmark = [pytest.mark.django_db, pytest.mark.release]

URL = f"{ADMIN}belay/workflowlist/"
START = datetime(2025, 1, 1, tzinfo=UTC)
FAILURE = Failed(error={"error": "boom"})


@pytest.fixture(params=["indexes", "grouping"])
def each_reader(request: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "grouping":
        monkeypatch.setattr(query, "_has_indexes", lambda using: False)


def add(workflow_id: str, *, second: int = 0, size: int = 1, **fields: Any) -> None:
    """Insert members without names, as another SDK may."""
    member = NewJob(kind="Shop.Import", workflow_id=workflow_id, **fields)
    storage().insert_jobs([member] * size, now=START + timedelta(seconds=second))


def get_rows(page: Any) -> dict[str, Any]:
    return {row["id"]: row for row in page.context["rows"]}


@pytest.mark.usefixtures("each_reader")
def test_progress_and_links(viewer: Client) -> None:
    batch = Batch(call(jobs.echo, 0), id="a&b")
    batch.add_many(jobs.echo, [{"value": number} for number in range(4)])
    batch.enqueue()
    run(Succeeded(b"1"))
    failed, waiting = run(FAILURE), park("paid")
    insert()
    page = viewer.get(URL)
    text = page_text(page)
    assert "2 of 5 finished 1 failed 1 awaiting 1 held 1 ready 1 succeeded" in text
    assert f"belay_testapp.echo {waiting.id} · Waiting for signal paid" in text
    assert "Waiting for a worker" in text
    assert "dependenc" not in text
    [row] = page.context["rows"]
    assert f'href="{ADMIN}belay/job/workflow/?id=a%26b"' in row["workflow"]
    assert [one.pk for one in viewer.get(row["states"][0][2]).context["cl"].result_list] == [failed.id]


@pytest.mark.usefixtures("each_reader")
@pytest.mark.parametrize("seed", range(5))
def test_each_workflow_is_listed_once_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members are interleaved and inserted at different times, and workflows share timestamps."""
    generator = random.Random(seed)
    for number in range(40):
        add(f"w{generator.randrange(10, 22)}", second=generator.randrange(12), queue=f"q{number}")
        if outcome := generator.choice([None, FAILURE, Succeeded(b"1")]):
            run(outcome, f"q{number}")
    monkeypatch.setattr(query, "MAX_CANDIDATES", 5)
    querysets = Job.objects.all(), Job.objects.filter(queue__gte="q25")
    for visible, (state, states) in product(querysets, query.FILTERS.items()):
        members = visible.filter(state__in=states).order_by("-inserted_at", "-workflow_id")
        listed, before = [], query.Position()
        while before:
            workflows, before = query.read_page(visible, state=state, before=before, size=2)
            listed += [workflow.position.workflow_id for workflow in workflows]
        assert listed == list(dict.fromkeys(member.workflow_id for member in members))


@pytest.mark.parametrize("use_tz", [True, False])
def test_paging_keeps_the_filter(
    viewer: Client, monkeypatch: pytest.MonkeyPatch, settings: Any, use_tz: bool
) -> None:
    monkeypatch.setattr(WorkflowListAdmin, "list_per_page", 1)
    add("failed", second=1)
    run(FAILURE)
    add("stuck")
    add("new", second=2)
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Tokyo"
    first = viewer.get(URL, {"state": "unfinished"})
    second = viewer.get(first.context["next_url"])
    assert [*get_rows(first), *get_rows(second)] == ["new", "stuck"]
    assert (second.context["first_url"], second.context["next_url"]) == (f"{URL}?state=unfinished", "")


def test_invalid_parameters(viewer: Client) -> None:
    for text in ("state=x", "before=x", "before=0001-01-01", "before=2025-01-01&id=%00"):
        assert viewer.get(f"{URL}?{text}").status_code == 400
    assert "There are no workflows" in page_text(viewer.get(f"{URL}?before=2025-01-01T00:00-23:00"))


def test_large_counts_are_lower_bounds(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query, "MAX_COUNTED_FINISHED", 1)
    monkeypatch.setattr(query, "MAX_COUNTED_UNFINISHED", 2)
    add("finished", size=2)
    add("exact", size=4)
    for _ in range(4):
        run(FAILURE)
    add("large", size=3)
    page = viewer.get(URL)
    for text in ("Finished 1+ failed", "2 of 4 finished 2 failed 2 ready", "0 of 2+ finished 2+ ready"):
        assert text in page_text(page)
    assert page.content.count(b"<progress") == 1


@pytest.mark.usefixtures("each_reader")
def test_members_that_are_not_due_are_not_ready(viewer: Client) -> None:
    later = datetime.now(UTC) + timedelta(hours=1)
    add("mixed", size=3)
    run(Retried(ready_at=later, error={"error": "boom"}))
    add("mixed", size=3, ready_at=later)
    add("later", ready_at=later)
    page = viewer.get(URL)
    assert "0 of 6 finished 2 ready 1 retrying 3 scheduled" in page_text(page)
    assert "0 of 1 finished 1 scheduled" in page_text(page)
    urls = [url for _count, _badge, url in get_rows(page)["mixed"]["states"]]
    assert [len(viewer.get(url).context["cl"].result_list) for url in urls] == [2, 1, 3]


def test_large_count_of_scheduled_members_is_a_lower_bound(
    viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query, "MAX_COUNTED_UNFINISHED", 2)
    add("large", size=3, ready_at=datetime.now(UTC) + timedelta(hours=1))
    assert "0 of 2+ finished 0+ ready 2+ scheduled" in page_text(viewer.get(URL))


@step(max_attempts=3, backoff=[3600])
def fetch() -> None:
    raise OSError


@job(kind="listed.wait")
def wait(ctx: Any, case: str) -> None:
    match case:
        case "approval":
            approvals.request("Ship order 7?")
        case "sleep":
            ctx.sleep("nap", 3600)
        case "snooze":
            ctx.snooze(3600)
        case "step":
            fetch()
        case "rate":
            # At module level, this step would fail the system checks of tests that lack its rate.
            throttled = step(name="throttled", rate="listed")(lambda: None)
            throttled()
            throttled()
        case "error":
            raise OSError
        case "child":
            ctx.call(wait, "sleep")


SENTENCES = {
    "approval": "Waiting for approval “Ship order 7?” with no timeout.",
    "sleep": "Sleeping until",
    "snooze": "Snoozed until",
    "step": "to retry step fetch#1.",
    "rate": "for rate limit listed.",
    "error": "Attempt 1 failed.",
    "child": "Waiting for its child jobs.",
}


def test_waits_are_explained_in_a_fixed_number_of_queries(
    admin_client: Client, viewer: Client, belay_clock: Any, settings: Any
) -> None:
    settings.BELAY = {**settings.BELAY, "RATES": {"listed": "1/h"}}
    queues.pause("paused")
    queues.put("limited", global_limit=1)
    expected = SENTENCES | {
        "signals": "Waiting for signal paid or signal void.",
        "paused": "The queue is paused",
        "missing": "these dependencies no longer exist: gone.",
        "frozen": "Frozen by an operator.",
        "running": "Attempt 1 is running on tests.",
    }
    query_counts = []
    for number in range(2):
        for case in SENTENCES:
            flow = Workflow(id=f"{case}{number}")
            flow.add("member", wait, case)
            flow.enqueue()
        drain()
        for name in ("paused", "running", "signals"):
            add(f"{name}{number}", queue=name)
        claim("running", now=belay_clock.now())
        [waiter] = claim("signals")
        ack(waiter, replace(make_awaiting(waiter, "paid"), others=(make_awaiting(waiter, "void"),)))
        add(f"missing{number}", state="held", wf_deps=("gone",))
        client.freeze(insert(workflow_id=f"frozen{number}"))
        with CaptureQueriesContext(connections[Job.objects.db]) as captured:
            rows = get_rows(admin_client.get(URL))
        query_counts.append(len(captured))
        for case, sentence in expected.items():
            assert sentence in strip_tags(rows[f"{case}{number}"]["awaited"][0][1])
    assert query_counts[0] == query_counts[1]
    add("limited", queue="limited")
    text = page_text(viewer.get(URL))
    assert "Waiting for approval approval#1" in text
    assert "Ship order" not in text
    assert "Due since" in text
    assert "Waiting for a worker" not in text


def assert_list_and_page_say(viewer: Client, sentence: str) -> None:
    assert sentence in page_text(viewer.get(URL))
    assert sentence in page_text(viewer.get(f"{ADMIN}belay/job/{Job.objects.get().pk}/change/"))


def test_sleep_is_found_behind_the_steps_of_other_tasks(
    viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timers, "MAX_TIMERS", 2)
    flow = Workflow()
    flow.add("member", wait, "sleep")
    flow.enqueue()
    drain()
    wait_for_index()
    for name in "abc":
        storage().put_step(Job.objects.get().pk, NewStep(name=name, value=b"null"), now=START)
    assert_list_and_page_say(viewer, "Sleeping until")


def test_missing_dependency_is_named_among_many(viewer: Client) -> None:
    add("large", state="held", wf_deps=tuple(f"gone{number}" for number in range(MAX_NAME_LOOKUPS + 1)))
    assert_list_and_page_say(viewer, "these dependencies no longer exist: gone0,")


def test_permissions_are_those_of_the_job_admin(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert user_with("view_queue").get(URL).status_code == 403
    assert not WorkflowListAdmin(WorkflowList, admin.AdminSite()).has_view_permission(
        viewer.get(URL).wsgi_request
    )
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda *args: False)
    assert viewer.get(URL).status_code == 403


def test_only_the_queryset_of_the_job_admin_is_shown(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    add("shared", queue="secret-queue")
    add("hidden", queue="secret-queue")
    add("shared")
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda *args: Job.objects.filter(queue="default"))
    page = viewer.get(URL)
    assert {name: row["total"] for name, row in get_rows(page).items()} == {"shared": 1}
    assert "secret-queue" not in page_text(page)
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda *args: Job.objects.none())
    assert get_rows(viewer.get(URL)) == {}


@pytest.mark.postgres
def test_page_works_before_the_migration(viewer: Client) -> None:
    add("old")
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("DROP INDEX belay_x_jobs_workflow_states_idx")
        assert not query._has_indexes("default")
        assert list(get_rows(viewer.get(URL))) == ["old"]
        transaction.set_rollback(True)


def count_rows(plan: dict[str, Any]) -> float:
    own = (plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"]
    return (own if "Relation Name" in plan else 0) + sum(map(count_rows, plan.get("Plans", ())))


def test_a_page_does_not_read_whole_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query, "MAX_COUNTED_UNFINISHED", 5)
    add("small")
    add("large", second=1, size=3_000)
    database = connections[Job.objects.db]
    with CaptureQueriesContext(database) as captured:
        query.read_page(Job.objects.all(), state="", before=query.Position(), size=25)
    with database.cursor() as cursor:
        if database.vendor == "postgresql":
            cursor.execute("ANALYZE belay_jobs")  # An earlier test may have analyzed a table of dead rows.
            cursor.execute("SET LOCAL enable_seqscan = off")  # The table is small enough to be hashed.
            cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {captured[-1]['sql']}")
            assert count_rows(cursor.fetchone()[0][0]["Plan"]) < 100
        else:
            thousands_of_instructions: list[None] = []
            database.connection.set_progress_handler(lambda: thousands_of_instructions.append(None), 1_000)
            cursor.execute(captured[-1]["sql"]).fetchall()
            database.connection.set_progress_handler(None, 0)
            assert len(thousands_of_instructions) < 6
