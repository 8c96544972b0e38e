"""Finding jobs by tag in the admin and through MCP."""

from __future__ import annotations

import asyncio
import html
import json
import re
from collections.abc import Iterator
from contextvars import ContextVar
from io import StringIO
from typing import Any

import mcp
import pytest
from django.core.management import call_command
from django.db import connections
from django.test import Client
from django.urls import reverse

from django_belay import client, job
from django_belay.admin import job_query
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import build_server
from django_belay.models import Job
from django_belay.queries import tags as queries
from django_belay.records.erasure import ERASED
from django_belay.testing import drain, override_belay
from tests.admin.changelist_helpers import ids
from tests.admin.helpers import act, confirm, user_with

pytestmark = pytest.mark.django_db(transaction=True)

META: ContextVar[dict[str, str]] = ContextVar("meta")


def capture() -> dict[str, str]:
    return META.get({})


@job(kind="admin_tags.page")
def page(number: int) -> None: ...


@job(kind="admin_tags.convert")
def convert(ctx, document_id: int | str) -> None:
    ctx.call(page, 1)


@pytest.fixture(autouse=True)
def tags() -> Iterator[None]:
    with override_belay(TAGS=["document_id"]):
        yield


@pytest.fixture
def reader() -> Client:
    return user_with("view_job", "view_job_payload", name="reader")


def run(document_id: int | str) -> list[int]:
    """Return the IDs of a new job's child and of the job."""
    parent = convert.enqueue(document_id)
    drain()
    wait_for_index()
    return [client.list_jobs(parent_id=parent.id)[0].id, parent.id]


def search(user: Client, text: str, **query: str) -> list[int]:
    response = user.get(reverse("admin:belay_job_changelist"), {"q": text, **query})
    return list(dict.fromkeys(ids(response.content.decode())))


def call(username: str, **arguments: Any) -> Any:
    async def talk() -> Any:
        async with mcp.Client(build_server(username, ())) as session:
            return await session.call_tool("list_jobs", arguments)

    result = asyncio.run(talk())
    text = result.content[0].text
    return text if result.is_error else [one["id"] for one in json.loads(text)["jobs"]]


def test_a_search_by_tag_needs_the_payload_permission(reader: Client, viewer: Client) -> None:
    wanted, _ = run(123), run(124)
    assert search(reader, "document_id=123") == call("reader", tags={"document_id": 123}) == wanted
    assert search(viewer, "document_id=123") == []
    user_with("view_job", name="assistant")
    assert "view_job_payload" in call("assistant", tags={"document_id": 123})


@pytest.mark.release
def test_a_tag_combines_with_other_filters(reader: Client) -> None:
    (child, parent), _ = run("a b"), run("a")
    assert search(reader, 'document_id="a b" admin_tags.page') == [child]
    assert search(reader, 'document_id="a b" number=1') == [child]
    assert call("reader", tags={"document_id": "a b"}, before_id=child) == [parent]
    assert call("reader", tags={"document_id": "a b"}, kind="admin_tags.page") == [child]
    assert "TAGS" in call("reader", tags={"number": 1})
    out = StringIO()
    call_command(
        "belay_jobs", "list", "--tag=document_id=a b", "--search=number=1", format="json", stdout=out
    )
    assert [one["id"] for one in json.loads(out.getvalue())["jobs"]] == [child]


@pytest.mark.release
def test_the_page_of_a_job_links_to_the_jobs_with_its_tag(reader: Client, viewer: Client) -> None:
    wanted, _ = run(123), run(124)
    url = reverse("admin:belay_job_change", args=[wanted[0]])
    [link] = re.findall(r'href="([^"]+)"[^>]*>(?:<bdi>)?document_id', reader.get(url).content.decode())
    assert list(dict.fromkeys(ids(reader.get(html.unescape(link)).content.decode()))) == wanted
    assert "document_id" not in viewer.get(url).content.decode()
    out = StringIO()
    call_command("belay_jobs", "show", str(wanted[0]), stdout=out)
    assert re.search(r"Tags:? +document_id", out.getvalue())


@pytest.mark.release
def test_a_search_names_its_tenant_or_scans_all(reader: Client) -> None:
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=["tenant"]):
        found = {}
        for tenant in "ab":
            token = META.set({"tenant": tenant})
            found[tenant] = run(123)
            META.reset(token)
        assert search(reader, "document_id=123 tenant=a") == found["a"]
        assert search(reader, "document_id=123") == [found["b"][1], found["a"][1]]


@pytest.mark.release
def test_a_scan_of_a_tag_resumes_where_it_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    first, *rest = (convert.enqueue(1) for _ in range(5))
    first.cancel()
    wait_for_index()
    monkeypatch.setattr(job_query, "INDEXED_SCAN_LIMIT", 3)
    tags = {"document_id": [first.job.meta["$tags"]["document_id"]]}
    jobs = JobListQuerySet.all_jobs().filter_tags(tags).filter(state="cancelled")
    result = jobs.scan(IdRange(), 1)
    assert (result.ids, result.end) == ([], rest[1].id)
    assert jobs.scan(IdRange(before=result.end), 1).ids == [first.id]
    assert jobs.scan(IdRange(ascending=True), 1).ids == [first.id]


@pytest.mark.journal
@pytest.mark.release
def test_the_index_of_the_journal_has_the_tags(reader: Client) -> None:
    with override_belay(TAGS=[]):
        wanted = run(123)
    call_command("belay_jobs", "tag", stdout=StringIO())
    wait_for_index()
    assert search(reader, "document_id=123") == wanted
    with connections[Job.objects.db].cursor() as cursor:
        params = {"digest": "", "after": 0, "before": 9, "limit": 9}
        cursor.execute("EXPLAIN QUERY PLAN " + queries._SQLITE, params)
        [(*_, plan)] = cursor.fetchall()
    assert "USING PRIMARY KEY (digest=? AND job_id>? AND job_id<?)" in plan


@pytest.mark.parametrize("tenant", [None, "a"])
def test_erasing_all_matches_of_a_tag_skips_a_job_that_has_served_another(tenant: str | None) -> None:
    @job(kind="admin_tags.each")
    def each(ctx, document_id: int) -> None:
        if document_id == 7:
            ctx.continue_as_new(document_id=8)

    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=["tenant"] if tenant else []):
        token = META.set({"tenant": tenant})
        shared, own = each.enqueue(7), each.enqueue(8)
        META.reset(token)
        drain()
        wait_for_index()
        user = user_with("view_job", "view_job_payload", "erase_payload")
        page = act(user, "erase", query="q=document_id%3D8")
        assert "The job has continued with other tags" in page.content.decode()
        confirm(user, "erase", page)
    assert [one.refresh().job.input == ERASED for one in (shared, own)] == [False, True]
