"""The list of jobs: what it finds, shows and hides, page by page."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.db import connection, connections
from django.test import Client, RequestFactory
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from django_belay.admin import job_query
from django_belay.admin.changelist import pagination
from django_belay.admin.job import JobAdmin
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Retried
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from tests.integration.manual_worker import claim, park, run, storage

pytestmark = pytest.mark.django_db

Show = Callable[..., str]


@pytest.fixture
def show(admin_client: Client) -> Show:
    """The list's page for a query string, as somebody who may do everything sees it."""

    def get(query: str = "", browser: Client = admin_client) -> str:
        wait_for_index()
        answer = browser.get(reverse("admin:belay_job_changelist") + query)
        assert answer.status_code == 200, answer.headers
        return answer.content.decode()

    return get


@pytest.fixture
def viewer(client: Client) -> Client:
    """Somebody who may look at jobs, not at payloads."""
    user = User.objects.create_user("viewer", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(user)
    return client


def ids(page: str) -> list[int]:
    """The jobs of a page, in its order."""
    return [int(found) for found in re.findall(r"/job/(\d+)/change/", page)]


def link(page: str, text: str) -> str | None:
    """The query string behind a link."""
    found = re.search(rf'<a href="(\?[^"]*)"[^>]*>{text}</a>', page)
    return found[1].replace("&amp;", "&") if found else None


def insert(*rows: dict[str, Any], ago: timedelta = timedelta()) -> list[int]:
    """Rows as any SDK may write them."""
    now = timezone.now() - ago
    given = [NewJob(**{"kind": "shop.send", "queue": "mail", "input": {}, **row}) for row in rows]
    return [answer.job_id for answer in storage().insert_jobs(given, now=now)]


# -- finding -------------------------------------------------------------------------------


@pytest.fixture
def few() -> dict[str, int]:
    """A job of each sort, by name."""
    now = timezone.now()
    rows = {
        "failed": {"kind": "a.first", "queue": "failing"},
        "retried": {"kind": "a.first", "queue": "busy", "input": {"order": {"id": 42}, "text": "x y"}},
        "running": {"kind": "a.second", "queue": "ai", "meta": {"tenant": "7"}},
        "waiting": {"kind": "b.approve", "queue": "waiting"},
        "member": {
            "kind": "b.send",
            "state": "held",
            "workflow_id": "wf-1",
            "wf_name": "x",
            "wf_deps": ("y",),
        },
        "keyed": {"kind": "B.send", "unique_key": "receipt:42", "unique_mode": "always"},
        "nightly": {"kind": "b.report", "cron_name": "nightly", "cron_slot": now},
        "later": {"kind": "b.send", "ready_at": now + timedelta(days=2)},
        "old": {"kind": "b_send", "input": {"order.id": 42}},
    }
    old = insert(rows.pop("old"), ago=timedelta(days=3))[0]
    found = {"old": old, **dict(zip(rows, insert(*rows.values()), strict=True))}
    found["child"] = insert({"kind": "c.part", "parent_id": found["waiting"]})[0]
    run(Failed(error={"error": "no answer", "type": "TimeoutError"}), "failing")
    run(Retried(ready_at=now, error={"error": "busy"}), "busy")
    park("approved", "waiting")
    claim("ai")
    return found


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("state=failed", "failed"),
        ("state__exact=failed", "failed"),
        ("state=running", "running"),
        ("state=awaiting", "waiting"),
        ("state=held&queue=mail", "member"),
        ("state=held&queue=ai", ""),
        ("state=scheduled", "later"),
        ("state=unfinished&kind=a.second", "running"),
        ("state=of+another+SDK", ""),
        ("queue=ai", "running"),
        ("queue=busy&state=ready&kind=a.first", "retried"),
        ("kind=a.first", "retried failed"),
        ("cron=nightly", "nightly"),
        ("workflow=wf-1", "member"),
        ("errors=yes", "retried failed"),
        ("errors=yes&state=ready", "retried"),
        ("max_attempts=19", ""),
        ("max_attempts=20&queue=ai", "running"),
        ("q=receipt:42", "keyed"),
        ("q=wf-1", "member"),
        ("q=b.", "later nightly member waiting"),
        ("q=b.s", "later member"),
        ("q=b_", "old"),
        ("q=b.s&state=ready", "later"),
        ("q=order.id%3D42", "old retried"),
        ('q=order.id%3D"42"', ""),
        ("q=tenant%3D7", "running"),
        ("q=tenant%3D7+a.", "running"),
        ("q=tenant%3D7+b.", ""),
        ('q=text%3D"x+y"', "retried"),
        ("q=a.second&state=running", "running"),
        ("q=nothing", ""),
        ("inserted_at__range__lte_0={yesterday}", "old"),
        ("inserted_at__range__gte_0={yesterday}&kind=b_send", ""),
        ("ready_at__range__gte_0={tomorrow}&ready_at__range__gte_1=00:00", "later"),
        ("finished_at__range__gte_0={yesterday}", "failed"),
        ("finished_at__range__lte_0={yesterday}", ""),
        ("started_at__range__gte_0={yesterday}&state=running", "running"),
    ],
)
def test_a_query_finds_its_jobs(show: Show, few: dict[str, int], query: str, names: str) -> None:
    today = timezone.localdate()
    query = query.format(yesterday=today - timedelta(days=1), tomorrow=today + timedelta(days=1))
    found = ids(show(f"?{query}"))
    assert found == sorted(found, reverse=True)
    assert {name for name, job_id in few.items() if job_id in found} == set(names.split())
    assert len(found) == len(names.split())


def test_a_job_is_found_by_its_id_and_its_parents(show: Show, few: dict[str, int]) -> None:
    assert ids(show(f"?q={few['old']}")) == [few["old"]]
    assert ids(show(f"?q=%23{few['old']}")) == [few["old"]]
    assert ids(show(f"?parent={few['waiting']}")) == [few["child"]]


def test_filters_that_make_no_sense_are_refused_aloud(admin_client: Client) -> None:
    insert({})
    for query in ("inserted_at__range__gte_0=soon", "parent=x", "errors=maybe", "no_such_column=1"):
        answer = admin_client.get(reverse("admin:belay_job_changelist") + f"?{query}", follow=True)
        assert "The filters are invalid. Showing all jobs." in answer.content.decode()


# -- pages ---------------------------------------------------------------------------------


@pytest.fixture
def three_a_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobAdmin, "list_per_page", 3)


@pytest.mark.usefixtures("three_a_page")
@pytest.mark.parametrize("query", ["?", "?kind=shop.send", "?workflow=wf-1", "?errors__exact="])
def test_pages_lead_to_all_jobs_and_back(show: Show, query: str) -> None:
    made = insert(*[{"workflow_id": "wf-1", "wf_name": f"{n}"} for n in range(8)])
    pages = [show(query)]
    while older := link(pages[-1], "Older jobs"):
        pages.append(show(older))
    assert [job_id for page in pages for job_id in ids(page)] == made[::-1]
    assert link(pages[0], "Newer jobs") is None
    assert ids(show(link(pages[2], "Newer jobs"))) == ids(pages[1])
    assert ids(show(link(pages[1], "Newer jobs"))) == ids(pages[0])
    assert ids(show(link(pages[2], "Newest jobs"))) == ids(pages[0])


@pytest.mark.usefixtures("three_a_page")
@pytest.mark.parametrize("query", ["?q=n%3D0", "?q=n%3D0&state=ready"])
def test_what_no_index_serves_is_searched_piece_by_piece(
    show: Show, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(job_query, "SCAN_LIMIT", 10)
    monkeypatch.setattr(job_query, "INDEXED_SCAN_LIMIT", 10)
    made = insert(*[{"input": {"n": n % 24}} for n in range(48)])
    first = show(query)
    assert ids(first) == []
    assert f"The search limit was reached at job {made[-10]}." in first
    pages = [first]
    while older := link(pages[-1], "Search older jobs"):
        pages.append(show(older))
    assert [job_id for page in pages for job_id in ids(page)] == [made[24], made[0]]
    assert len(pages) == 5
    assert ids(show(link(pages[3], "Newer jobs"))) == [made[24]]


def test_jobs_are_counted_as_far_as_it_is_worth(show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    insert(*[{}] * 60)
    assert "60 jobs</p>" in show("?kind=shop.send")
    monkeypatch.setattr(pagination, "MAX_COUNTED", 50)
    page = show("?kind=shop.send")
    assert "50+ jobs</p>" in page
    assert "Select all 50+ matching jobs" in page


@pytest.mark.postgres
def test_the_list_does_without_its_index(show: Show) -> None:
    made = insert({}, {"kind": "shop.other"})
    with connection.cursor() as cursor:
        cursor.execute("DROP INDEX belay_x_jobs_list_idx")
    assert ids(show("?kind=shop.send")) == [made[0]]


def test_many_kinds_are_looked_through_job_by_job(show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_query, "MAX_GROUPS", 3)
    made = insert(*[{"kind": f"tenant-{n}.send"} for n in range(6)])
    assert ids(show("?kind=tenant-1.send")) == [made[1]]
    assert ids(show("?q=tenant-&state=ready")) == made[::-1]


@pytest.mark.parametrize(
    "query",
    [
        "",
        "?state=ready&queue=mail",
        "?q=shop",
        "?q=n%3D1&kind=shop.send",
        "?inserted_at__range__gte_0=2020-01-01",
    ],
)
def test_a_page_takes_as_many_queries_for_one_job_as_for_many(show: Show, query: str) -> None:
    insert({"input": {"n": 1}})
    with CaptureQueriesContext(connections[Job.objects.db]) as one:
        show(query)
    insert(
        *[{"input": {"n": 1}, "kind": f"shop.{n}", "workflow_id": "w", "wf_name": str(n)} for n in range(60)]
    )
    with CaptureQueriesContext(connections[Job.objects.db]) as many:
        show(query)
    assert len(many) == len(one) < 16, [query["sql"][:200] for query in many]


# -- what is shown -------------------------------------------------------------------------


def test_errors_and_values_are_for_those_who_may_see_payloads(show: Show, viewer: Client) -> None:
    insert({"input": {"n": 1}})
    run(Failed(error={"error": "no answer\nfrom the bank", "type": "TimeoutError"}), "mail")
    assert ">TimeoutError: no answer</span>" in show()
    assert "no answer" not in show(browser=viewer)
    assert len(ids(show("?q=n%3D1"))) == 1
    assert ids(show("?q=n%3D1", browser=viewer)) == []


def test_hostile_names_and_errors_are_inert(show: Show) -> None:
    bad = '<script>alert("x")</script>'
    insert(
        {"kind": bad, "queue": bad, "workflow_id": bad, "wf_name": bad},
        {"cron_name": bad, "cron_slot": timezone.now(), "queue": bad},
    )
    for _ in range(2):
        run(Failed(error={"error": bad, "type": bad}), bad)
    for query in (
        {},
        {"queue": bad},
        {"kind": bad},
        {"workflow": bad},
        {"cron": bad},
        {"state": bad},
        {"q": bad},
    ):
        page = show(f"?{urlencode(query)}")
        assert "<script>alert" not in page
        assert "&lt;script&gt;" in page


@pytest.mark.postgres
def test_odd_rows_of_other_sdks_are_listed(show: Show) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO belay_jobs (kind, queue, state, errors, ready_at, inserted_at, started_at, finished_at) "
            "SELECT 'k', 'q', state, errors::jsonb, 'infinity', '-infinity', '200000-01-01', instant "
            "  FROM unnest(%s::text[]) AS state, unnest(%s::text[]) AS errors, unnest(%s::timestamptz[]) AS instant",
            [
                ["ready", "running", "failed", "zombie"],
                ["null", "7", '"text"', "{}", "[]", "[null]", '[{"error": {"a": [1]}, "type": 3}]'],
                [None, "infinity", "-infinity"],
            ],
        )
    assert len(ids(show())) == 50
    assert len(ids(show("?state=zombie"))) == 21
    assert len(ids(show("?q=k&errors=yes"))) == 50


def test_the_menu_acts_on_the_jobs_of_all_pages(admin_client: Client, three_a_page: None) -> None:
    insert(*[{}] * 7, {"kind": "shop.other"})
    wait_for_index()
    listing = reverse("admin:belay_job_changelist") + "?kind=shop.send"
    chosen = {"action": "cancel", "index": 0, "_selected_action": ["1"]}
    asked = admin_client.post(listing, {**chosen, "select_across": 1}).content.decode()
    assert "Cancel 7 jobs" in asked


def test_a_query_string_means_the_jobs_of_all_its_pages(admin_user: User, rf: RequestFactory) -> None:
    made = insert(*[{}] * 60)
    wait_for_index()
    request = rf.post("/")
    request.user = admin_user
    pages: Any = admin.site._registry[Job]
    chosen = pages.get_selection(request, f"?kind=shop.send&p=older-{made[1]}").queryset
    assert list(chosen.values_list("pk", flat=True)) == made[::-1]


def test_no_character_of_a_name_hides(show: Show) -> None:
    """Two queues that look alike would be one to whoever acts on them."""
    insert({"queue": "mail\u200b", "kind": "shop.\u2066pay"})
    page = show()
    assert "mail\\u200b" in page
    assert "shop.\\u2066pay" in page
    assert not set("\u200b\u2066") & set(re.sub(r"<[^>]+>", "", page))
