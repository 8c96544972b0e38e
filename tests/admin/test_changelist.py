"""Filtering, search and pagination in the job list."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

import pytest
from django.contrib import admin
from django.db import connection, connections
from django.test import Client, RequestFactory
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from django_belay import job
from django_belay.admin import job_query
from django_belay.admin.changelist import views
from django_belay.admin.job import JobAdmin
from django_belay.contract.outcome import Awaiting, Failed, Retried
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.testing import drain
from tests.admin.changelist_helpers import ids, insert
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.manual_worker import ack, claim, park, run
from tests.project_kind import User

pytestmark = [pytest.mark.django_db, pytest.mark.release]

GetList = Callable[..., str]


@pytest.fixture
def get_list(admin_client: Client) -> GetList:
    """A function that returns the job list's HTML for a query string, as a superuser by default."""

    def get(query: str = "", browser: Client = admin_client) -> str:
        wait_for_index()
        response = browser.get(reverse("admin:belay_job_changelist") + query)
        assert response.status_code == 200, response.headers
        return response.content.decode()

    return get


def link(page: str, text: str) -> str | None:
    """Return the query string of the link with the given text."""
    match = re.search(rf'<a href="(\?[^"]*)"[^>]*>{text}</a>', page)
    return match[1].replace("&amp;", "&") if match else None


@pytest.fixture
def sample_jobs() -> dict[str, int]:
    """The IDs of a variety of jobs, by nickname."""
    now = datetime.now(UTC)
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
    job_ids = {"old": old, **dict(zip(rows, insert(*rows.values()), strict=True))}
    job_ids["child"] = insert({"kind": "c.part", "parent_id": job_ids["waiting"]})[0]
    run(Failed(error={"error": "no answer", "type": "TimeoutError"}), "failing")
    run(Retried(ready_at=now, error={"error": "busy"}), "busy")
    park("approved", "waiting")
    claim("ai")
    return job_ids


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
        ("state=due&q=b.", "keyed nightly"),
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
        ("q=b.", "keyed later nightly member waiting"),
        ("q=b.s", "keyed later member"),
        ("q=b_", "old"),
        ("q=b.s&state=ready", "keyed later"),
        ("q=order.id%3D42", "old retried"),
        ('q=order.id%3D"42"', ""),
        ("q=tenant%3D7", "running"),
        ("q=tenant%3D7+a.", "running"),
        ("q=tenant%3D7+b.", ""),
        ('q=text%3D"x+y"', "retried"),
        ("q=a.second&state=running", "running"),
        ("q=nothing", ""),
        ("q=first", "retried failed"),
        ("q=APPROV", "waiting"),
        ("q=timeouterror", "failed"),
        ("q=TimeoutError:+no+answer", "failed"),
        ('q="TimeoutError:+no+answer"', "failed"),
        ("q=TimeoutError&state=ready", ""),
        ('q="x+y"', "retried"),
        ("q=nightly", "nightly"),
        ("q=tenant+%3D+7", "running"),
        ("q=first+answer", "failed"),
        ("q=%25", ""),
        ("inserted_at__range__lte_0={yesterday}", "old"),
        ("inserted_at__range__gte_0={yesterday}&kind=b_send", ""),
        ("ready_at__range__gte_0={tomorrow}&ready_at__range__gte_1=00:00", "later"),
        ("finished_at__range__gte_0={yesterday}", "failed"),
        ("finished_at__range__lte_0={yesterday}", ""),
        ("started_at__range__gte_0={yesterday}&state=running", "running"),
    ],
)
def test_filters_and_search(get_list: GetList, sample_jobs: dict[str, int], query: str, names: str) -> None:
    today = timezone.localdate(datetime.now(UTC))
    query = query.format(yesterday=today - timedelta(days=1), tomorrow=today + timedelta(days=1))
    job_ids = ids(get_list(f"?{query}"))
    assert job_ids == sorted(job_ids, reverse=True)
    assert {name for name, job_id in sample_jobs.items() if job_id in job_ids} == set(names.split())
    assert len(job_ids) == len(names.split())


def test_overview_links_to_waits_past_their_deadline(get_list: GetList, admin_client: Client) -> None:
    expired, _ = insert({}, {})
    for waiting, hours in zip(claim("mail", take=2), (-1, 1), strict=True):
        deadline = datetime.now(UTC) + timedelta(hours=hours)
        ack(waiting, Awaiting(scope="s", name="paid", read_scopes=("s",), deadline=deadline))
    page = admin_client.get(reverse("admin:belay_overview")).content.decode()
    assert "1 job is due, but no workers are running." in page
    queries = re.findall(r'href="[^"?]*(\?[^"]*state=due[^"]*)"', page)
    assert [ids(get_list(query.replace("&amp;", "&"))) for query in queries] == [[expired]] * 2


def test_search_by_id_and_filter_by_parent(get_list: GetList, sample_jobs: dict[str, int]) -> None:
    assert ids(get_list(f"?q=%23{sample_jobs['old']}")) == [sample_jobs["old"]]
    assert ids(get_list(f"?parent={sample_jobs['waiting']}")) == [sample_jobs["child"]]


def test_number_finds_arguments_and_offers_the_job(get_list: GetList, viewer: Client) -> None:
    [number] = insert({})
    [order, _] = insert({"input": {"order_id": number}}, {"input": {"$enc": f"AA{number}AA"}})
    insert({"input": {"order_id": f"1{number}"}}, {"input": {"order_id": f"{number}0"}})
    offer, rows = get_list(f"?q={number}").split('id="changelist-form"')
    assert (ids(offer), ids(rows)) == ([number], [order])
    assert f">Go to job {number}</a>" in offer
    assert ids(get_list(f"?q={number}", browser=viewer)) == [number]
    assert "Go to job" not in get_list(f"?q={order + 100}")


@pytest.mark.parametrize("key", ["98765432", "order:7 b"])
def test_unique_key_offers_a_search_of_arguments(get_list: GetList, viewer: Client, key: str) -> None:
    keyed, mentioned = insert({"unique_key": key, "unique_mode": "always"}, {"input": {"order": key}})
    query, offer = f"?{urlencode({'q': key})}", "Search arguments and errors instead"
    assert ids(get_list(query)) == [keyed]
    assert ids(get_list(link(get_list(query), offer))) == [mentioned]
    assert link(get_list(query, browser=viewer), offer) is None


def test_search_offers_the_kinds_that_it_names(get_list: GetList, monkeypatch: pytest.MonkeyPatch) -> None:
    old, _ = insert(*({"kind": "shop.refund", "input": {"n": n}} for n in (1, 2)))
    mention, _ = insert({"input": {"action": "refund", "n": 1}}, {})
    monkeypatch.setattr(job_query, "SCAN_LIMIT", 2)
    page = get_list("?q=refund+n%3D1")
    assert ids(page) == [mention]
    [offer] = re.findall(r'<a href="([^"]+)"><bdi>shop.refund</bdi>', page)
    page = get_list(offer.replace("&amp;", "&"))
    assert ids(page) == [old]
    assert "Filter by kind" not in page + get_list("?q=action")


def test_filter_offers_queues_that_are_not_in_the_settings(get_list: GetList) -> None:
    insert({"queue": "celery"}, {"queue": "celery"}, {"queue": "zebra"})
    run(Failed(error={"error": "declined"}), queue="zebra")
    page = get_list()
    assert [link(page, name) for name in ("celery", "zebra")] == ["?queue=celery", "?queue=zebra"]


def test_dismissed_job_is_marked(get_list: GetList) -> None:
    insert({}, {})
    run(Failed(error={"error": "no answer", "dismissed": True}), "mail")
    run(Failed(error={"error": "no answer"}), "mail")
    assert re.findall(r'field-standing"><span[^>]*>(\w+)', get_list()) == ["failed", "dismissed"]


def test_invalid_filters_show_a_message(admin_client: Client) -> None:
    insert({})
    for query in ("errors=maybe", "no_such_column=1"):
        response = admin_client.get(reverse("admin:belay_job_changelist") + f"?{query}", follow=True)
        assert "The filters are invalid. Showing all jobs." in response.content.decode()


@pytest.mark.parametrize(
    ("query", "error"),
    [
        ("parent=x", "Enter one job ID."),
        ("parent=1,234", "Enter one job ID."),
        ("parent=" + "9" * 30, "Enter one job ID."),
        ("inserted_at__range__gte_0=soon", "Enter a valid date and time."),
        ("inserted_at__range__gte_0=0001-01-01", "Enter a valid date and time."),
        ("inserted_at__range__lte_0=&inserted_at__range__lte_1=23:59", "Enter a date as well as a time."),
        ("inserted_at__range__gte_0=2020-01-01&inserted_at__range__lte_1=9:00", "Enter a date as well as"),
    ],
)
def test_mistyped_filter_matches_nothing_and_keeps_the_others(
    get_list: GetList, query: str, error: str
) -> None:
    insert({})
    page = get_list(f"?queue=mail&{query}")
    assert ids(page) == []
    assert error in page
    assert '<input type="hidden" name="queue" value="mail">' in page


@pytest.mark.parametrize("form", [" {}", "{} ", "\u00a0{}\u200b", "#{}", " # {}"])
def test_pasted_job_id_keeps_other_filters(get_list: GetList, form: str) -> None:
    [parent] = insert({})
    child, _ = insert({"parent_id": parent}, {"parent_id": parent, "queue": "other"})
    assert ids(get_list(f"?{urlencode({'queue': 'mail', 'parent': form.format(parent)})}")) == [child]
    text = form.replace("#", "").format(f"# {child}")
    assert ids(get_list(f"?{urlencode({'queue': 'mail', 'q': text})}")) == [child]


def test_pasted_workflow_id(get_list: GetList) -> None:
    plain, padded = insert({"workflow_id": "w", "wf_name": "a"}, {"workflow_id": " v", "wf_name": "a"})
    assert [ids(get_list(f"?workflow={text}")) for text in ("+w", "w%09", "+v")] == [
        [plain],
        [plain],
        [padded],
    ]


@pytest.mark.parametrize(
    ("side", "time", "is_found"),
    [
        ("lte", "20:06", True),
        ("lte", "20:06:30", True),
        ("lte", "", True),
        ("lte", "20:05", False),
        ("lte", "20:06:29", False),
        ("gte", "20:06", True),
        ("gte", "20:07", False),
    ],
)
def test_time_range_includes_its_whole_end(get_list: GetList, side: str, time: str, is_found: bool) -> None:
    at = datetime(2026, 5, 1, 20, 6, 30, 500_000, timezone.get_current_timezone())
    job_ids = insert({}, ago=datetime.now(UTC) - at)
    query = f"?inserted_at__range__{side}_0=2026-05-01&inserted_at__range__{side}_1={time}"
    assert ids(get_list(query)) == (job_ids if is_found else [])


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobAdmin, "list_per_page", 3)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("query", ["?", "?kind=shop.send", "?workflow=wf-1", "?errors__exact="])
def test_pagination_in_both_directions(get_list: GetList, query: str) -> None:
    job_ids = insert(*[{"workflow_id": "wf-1", "wf_name": f"{n}"} for n in range(8)])
    pages = [get_list(query)]
    while older := link(pages[-1], "Older jobs"):
        pages.append(get_list(older))
    assert [job_id for page in pages for job_id in ids(page)] == job_ids[::-1]
    assert link(pages[0], "Newer jobs") is None
    assert ids(get_list(link(pages[2], "Newer jobs"))) == ids(pages[1])
    assert ids(get_list(link(pages[1], "Newer jobs"))) == ids(pages[0])
    assert ids(get_list(link(pages[2], "Newest jobs"))) == ids(pages[0])


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("query", ["?q=n%3D0", "?q=n%3D0&state=ready"])
def test_unindexed_search_is_scanned_in_batches(
    get_list: GetList, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(job_query, "SCAN_LIMIT", 10)
    monkeypatch.setattr(job_query, "INDEXED_SCAN_LIMIT", 10)
    job_ids = insert(*[{"input": {"n": n % 24}} for n in range(48)])
    first = get_list(query)
    assert ids(first) == []
    assert f"The search limit was reached at job {job_ids[-10]}." in first
    pages = [first]
    while older := link(pages[-1], "Search older jobs"):
        pages.append(get_list(older))
    assert [job_id for page in pages for job_id in ids(page)] == [job_ids[24], job_ids[0]]
    assert len(pages) == 5
    assert ids(get_list(link(pages[3], "Newer jobs"))) == [job_ids[24]]


def test_job_count_is_capped(get_list: GetList, monkeypatch: pytest.MonkeyPatch) -> None:
    insert(*[{}] * 60)
    assert "60 jobs</p>" in get_list("?kind=shop.send")
    monkeypatch.setattr(views, "MAX_COUNTED", 50)
    page = get_list("?kind=shop.send")
    assert "50+ jobs</p>" in page
    assert "Select all 50+ matching jobs" in page


@pytest.mark.postgres
def test_list_works_without_its_database_index(get_list: GetList) -> None:
    job_ids = insert({}, {"kind": "shop.other"})
    with connection.cursor() as cursor:
        cursor.execute("DROP INDEX belay_x_jobs_list_idx")
    assert ids(get_list("?kind=shop.send")) == [job_ids[0]]


def test_many_kinds_fall_back_to_a_scan(get_list: GetList, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_query, "MAX_GROUPS", 3)
    job_ids = insert(*[{"kind": f"tenant-{n}.send"} for n in range(6)])
    assert ids(get_list("?kind=tenant-1.send")) == [job_ids[1]]
    assert ids(get_list("?q=tenant-&state=ready")) == job_ids[::-1]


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
def test_list_query_count_is_constant(get_list: GetList, query: str) -> None:
    insert({"input": {"n": 1}})
    with CaptureQueriesContext(connections[Job.objects.db]) as single:
        get_list(query)
    insert(
        *[{"input": {"n": 1}, "kind": f"shop.{n}", "workflow_id": "w", "wf_name": str(n)} for n in range(60)]
    )
    with CaptureQueriesContext(connections[Job.objects.db]) as many:
        get_list(query)
    assert len(many) == len(single) < 16, [query["sql"][:200] for query in many]


def test_errors_and_input_search_require_payload_permission(get_list: GetList, viewer: Client) -> None:
    insert({"input": {"n": 1, "name": "Zoë"}})
    run(Failed(error={"error": "no answer\nfrom the bank", "type": "TimeoutError"}), "mail")
    assert ">TimeoutError: no answer</span>" in get_list()
    assert "no answer" not in get_list(browser=viewer)
    for text in ("n%3D1", "TimeoutError", "bank", "Zoë"):
        assert len(ids(get_list(f"?q={text}"))) == 1
        assert ids(get_list(f"?q={text}", browser=viewer)) == []
    assert "errors were not searched" in get_list("?q=bank", browser=viewer)


def test_word_of_an_error_is_not_taken_as_a_kind(get_list: GetList) -> None:
    [failed, _] = insert({}, {"kind": "notify.send"})
    run(Failed(error={"error": "no address"}), "mail")
    assert ids(get_list("?q=no+address")) == [failed]


def test_arguments_are_listed_with_payload_permission(get_list: GetList, viewer: Client) -> None:
    insert({"input": {"order_id": 7}}, {"input": {"text": "x" * 10_000}})
    assert ">order_id=7</span>" in get_list()
    assert "Input too large to show here." in get_list()
    assert "belay-arguments" not in get_list(browser=viewer)


def test_names_and_errors_are_escaped(get_list: GetList) -> None:
    bad = '<script>alert("x")</script>'
    insert(
        {"kind": bad, "queue": bad, "workflow_id": bad, "wf_name": bad},
        {"cron_name": bad, "cron_slot": datetime.now(UTC), "queue": bad},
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
        page = get_list(f"?{urlencode(query)}")
        assert "<script>alert" not in page
        assert "&lt;script&gt;" in page


@pytest.mark.postgres
def test_malformed_rows_are_listed(get_list: GetList) -> None:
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
    assert len(ids(get_list())) == 50
    assert len(ids(get_list("?state=zombie"))) == 21
    assert len(ids(get_list("?q=k&errors=yes"))) == 50


def test_select_across_includes_all_pages(admin_client: Client, small_pages: None) -> None:
    insert(*[{}] * 7, {"kind": "shop.other"})
    wait_for_index()
    listing = reverse("admin:belay_job_changelist") + "?kind=shop.send"
    selection = {"action": "cancel", "index": 0, "_selected_action": ["1"]}
    confirmation = admin_client.post(listing, {**selection, "select_across": 1}).content.decode()
    assert "Cancel 7 jobs" in confirmation


def test_selection_ignores_page_cursor(admin_user: User, rf: RequestFactory) -> None:
    job_ids = insert(*[{}] * 60)
    wait_for_index()
    request = rf.post("/")
    request.user = admin_user
    model_admin: Any = admin.site._registry[Job]
    selection = model_admin.get_selection(request, f"?kind=shop.send&p=older-{job_ids[1]}").queryset
    assert list(selection.values_list("pk", flat=True)) == job_ids[::-1]


def test_invisible_characters_are_escaped(get_list: GetList) -> None:
    """Otherwise, two different queues could look identical."""
    insert({"queue": "mail\u200b", "kind": "shop.\u2066pay"})
    page = get_list()
    assert "mail\\u200b" in page
    assert "shop.\\u2066pay" in page
    assert not set("\u200b\u2066") & set(re.sub(r"<[^>]+>", "", page))


def get_rows(page: str) -> list[str]:
    """Return the text of each row of the list, oldest first."""
    rows = re.findall(r"<tr>.*?</tr>", page.partition("<tbody>")[2], re.DOTALL)
    return [" ".join(re.sub(r"<[^>]+>", " ", row).split()) for row in reversed(rows)]


@pytest.mark.usefixtures("restore_registry")
@pytest.mark.parametrize("pause", ["retry", "sleep"])
def test_time_counts_from_the_first_start(get_list: GetList, belay_clock: Any, pause: str) -> None:
    @job(kind="list.pause", backoff=[1])
    def resume(ctx: Any) -> None:
        if pause == "sleep":
            ctx.sleep("nap", 1)
        elif ctx.attempt == 1:
            belay_clock.advance(10)
            raise ConnectionError

    resume.enqueue()
    belay_clock.advance(100)
    drain(raise_failures=False, with_scheduled=False)
    belay_clock.advance(16 if pause == "sleep" else 6)
    drain()
    assert get_rows(get_list())[0].endswith("ago 16.0 s start to finish")


@pytest.mark.usefixtures("restore_registry")
def test_resumed_job_does_not_claim_to_have_run_or_waited_since_its_start(
    get_list: GetList, belay_clock: Any
) -> None:
    @job(kind="list.nap")
    def nap(ctx: Any) -> None:
        ctx.sleep("nap", 20)
        ctx.wait_signal("go")

    handle = nap.enqueue()
    drain(with_scheduled=False)
    belay_clock.advance(20)
    drain(with_scheduled=False)
    assert get_rows(get_list())[0].endswith("started 20.0 s ago")
    handle.signal("go")
    claim(take=1, now=belay_clock.now())
    assert get_rows(get_list())[0].endswith("started 20.0 s ago")


@pytest.mark.usefixtures("restore_registry")
def test_continued_job(get_list: GetList, belay_clock: Any) -> None:
    @job(kind="list.countdown")
    def countdown(ctx: Any, left: int) -> None:
        belay_clock.advance(10 + left)
        if left:
            ctx.continue_as_new(left=left - 1)

    countdown.enqueue(2)
    drain()
    rows = get_rows(get_list())
    assert [(row.split()[1], row.partition("ago ")[2]) for row in rows] == [
        ("continued", "12.0 s for this continuation"),
        ("continued", "11.0 s for this continuation"),
        ("succeeded", "10.0 s for this continuation"),
    ]
