"""The overview page and its alerts."""

from __future__ import annotations

import re
from collections import Counter
from datetime import UTC, datetime, timedelta
from html import unescape
from typing import Any
from unittest import mock

import pytest
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_belay import conf, queues
from django_belay._api.queue_stats import add_unwoken_jobs
from django_belay.client import stats
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.exceptions import Unavailable
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.problems import metrics
from django_belay.storage.base import CronRow, QueueStats
from django_belay.testing import drain
from tests.admin.helpers import page_text
from tests.admin.overview_helpers import send_heartbeat
from tests.app import jobs
from tests.integration.manual_worker import claim, run, storage
from tests.project_kind import User

pytestmark = [pytest.mark.django_db, pytest.mark.quick]


def read(client: Client, name: str = "admin:belay_overview") -> str:
    response = client.get(reverse(name))
    assert response.status_code == 200
    return response.content.decode()


def get_alerts(client: Client) -> list[str]:
    """Return the text of each alert on the overview."""
    items = re.findall(r'<li class="belay-alarm.*?</li>', read(client), re.DOTALL)
    return [unescape(re.sub(r"<[^>]+>", "", item)) for item in items]


def get_table(client: Client, section: str) -> dict[str, dict[str, str]]:
    """Return the text of a table's cells, by row and column."""

    def text(html: str) -> str:
        return " ".join(re.sub(r"<[^>]+>", "", html).split())

    wait_for_index()
    table = read(client).partition(f'id="belay-{section}"')[2].partition("</table>")[0]
    return {
        text(name): {
            label: text(cell) for label, cell in re.findall(r'data-label="(.*?)"[^>]*>(.*?)</td>', cells)
        }
        for name, cells in re.findall(r'<th scope="row">(.*?)</th>(.*?)</tr>', table, re.DOTALL)
    }


def test_admin_index_links_to_overview(viewer: Client) -> None:
    assert reverse("admin:belay_overview") in read(viewer, "admin:index")
    assert "No problems detected" in read(viewer)


def test_overview_requires_view_permission(client: Client) -> None:
    client.force_login(User.objects.create_user("nobody", is_staff=True))
    for name in ("admin:belay_overview", "admin:belay_overview_part"):
        assert client.get(reverse(name)).status_code == 403
    client.logout()
    assert client.get(reverse("admin:belay_overview_part")).status_code == 302


def test_queue_counts_link_to_filtered_list(viewer: Client) -> None:
    send_heartbeat()
    jobs.send_receipt.enqueue(1)
    jobs.echo.enqueue(1)
    page = read(viewer)
    [url] = re.findall(r'"Ready" class="belay-number"><a href="([^"]+mail[^"]+)">1</a>', page)
    listed = viewer.get(unescape(url)).content.decode()
    assert "belay_testapp.send_receipt</bdi>" in listed
    assert "belay_testapp.echo</bdi>" not in listed


def test_only_jobs_that_are_not_due_share_the_lower_limit(
    viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_belay.problems.metrics.WAITING_TOTAL", 1_000)
    now = datetime.now(UTC)
    storage().insert_jobs(
        [NewJob(kind="k", ready_at=now + timedelta(days=1)), NewJob(kind="k")] * 1_001, now=now
    )
    row = get_table(viewer, "queues")["default"]
    counts = (row["Scheduled"].replace(",", ""), row["Ready"].replace(",", ""))
    assert counts == (("1001", "1001") if conf.get().journal else ("1000+", "1001+"))
    assert [(row.scheduled, row.ready, row.stopped_at) for row in stats()] == [(1_001, 1_001, None)]


@pytest.mark.parametrize(
    ("stats", "retrying", "is_partial", "expected"),
    [
        ({"scheduled": 5}, 2, False, ("3", "2")),
        ({"scheduled": 5, "stopped_at": 5}, 9, False, ("0+", "9")),
        ({"scheduled": 5}, 2, True, ("0+", "2+")),
    ],
)
def test_partial_counts_of_delayed_jobs_say_so(
    viewer: Client,
    monkeypatch: pytest.MonkeyPatch,
    stats: Any,
    retrying: int,
    is_partial: bool,
    expected: Any,
) -> None:
    monkeypatch.setattr(metrics, "_count_jobs", lambda *args: [QueueStats(queue="default", **stats)])
    monkeypatch.setattr(metrics, "count_retrying", lambda: Counter(default=retrying))
    monkeypatch.setattr(metrics, "MAX_RETRYING", retrying + (not is_partial))
    row = get_table(viewer, "queues")["default"]
    assert (row["Scheduled"], row["Retrying"]) == expected


def test_problems_say_that_a_count_is_partial(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queues.pause("default")
    counts = [QueueStats(queue=name, ready=5, stopped_at=5) for name in ("default", "mail")]
    monkeypatch.setattr(metrics, "_count_jobs", lambda *args: counts)
    text = page_text(viewer.get(reverse("admin:belay_overview")))
    assert "5+ jobs are due, but no workers" in text
    assert "is paused and has 5+ jobs due" in text


def test_count_is_still_partial_without_the_jobs_that_a_rate_limit_has_room_for(settings: Any) -> None:
    settings.BELAY = {**settings.BELAY, "RATES": {"api": "1/s"}}
    now, store = datetime.now(UTC), mock.Mock()
    store.count_unwoken_jobs.return_value = [("q", "ready", 2, now)]
    [stats] = add_unwoken_jobs([QueueStats(queue="q", scheduled=9, stopped_at=9)], store, now)
    queue = metrics.QueueMetrics(name="q", stats=stats, info=queues.QueueInfo(name="q"))
    assert [str(queue.count(state)) for state in ("ready", "scheduled")] == ["2", "7+"]


@pytest.mark.postgres
def test_costs_are_unavailable_without_the_history(viewer: Client) -> None:
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE belay_x_rollups")
    text = page_text(viewer.get(reverse("admin:belay_overview")))
    assert "History is unavailable. The table belay_x_rollups is missing." in text
    assert "No costs" not in text


def test_failure_rate_is_shown(viewer: Client) -> None:
    for outcome in (Succeeded(b"null"), Succeeded(b"null"), Failed(error={"error": "boom"})):
        jobs.echo.enqueue(1)
        run(outcome)
    assert get_table(viewer, "queues")["default Warning"]["Finished"] == "3 33% failed"


def test_queues_are_listed_worst_first(viewer: Client) -> None:
    send_heartbeat(facts={"queues": {"busy": 5, "slow": 5}})
    for queue, minutes in (("busy", 0), ("slow", 2), ("unserved", 60), ("finished", 0)):
        storage().insert_jobs(
            [NewJob(kind="k", queue=queue)], now=datetime.now(UTC) - timedelta(minutes=minutes)
        )
    run(Succeeded(b"null"), "finished")
    table = get_table(viewer, "queues")
    assert list(table) == ["unserved Error", "slow", "busy", "finished", "ai", "default", "mail"]
    assert list(table["busy"]) == ["Ready", "Running", "Failed", "Longest wait", "Finished", "Limits"]
    assert table["slow"]["Longest wait"].startswith("2 min")
    assert table["slow"]["Limits"] == "Slots in use: 0 of 5"


def test_further_queues_are_shown_on_request(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.admin.overview.views.VISIBLE_QUEUES", 1)
    jobs.send_receipt.enqueue(1)
    assert list(get_table(viewer, "queues")) == ["mail"]
    assert '<a href="?queues=all">' in read(viewer)
    page = viewer.get(reverse("admin:belay_overview"), {"queues": "all"}).content.decode()
    assert ">default</a>" in page
    assert '/part/?queues=all"' in page


def test_stuck_worker_is_first_and_not_shown_as_idle(viewer: Client) -> None:
    send_heartbeat()
    send_heartbeat(incarnation="web-2:1", claimed_at=datetime.now(UTC) - timedelta(hours=1))
    rows = [
        (row["State"], row["Running"], row["Free slots"]) for row in get_table(viewer, "workers").values()
    ]
    assert rows == [("stuck", "unknown", "unknown"), ("active", "0", "20")]


def get_free_slots(client: Client) -> list[int]:
    return [int(row["Free slots"]) for row in get_table(client, "workers").values()]


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, 12),
        ({"free": 4}, 4),
        ({"free": 97, "running_by_queue": {"a": 3}}, 9),
        ({"free": 95, "running_by_queue": {"b": 5}}, 10),  # The queue's concurrency has been lowered.
        ({"state": "draining"}, 0),
    ],
)
def test_free_slots_are_limited_by_the_process_and_its_queues(
    viewer: Client, facts: dict[str, Any], expected: int
) -> None:
    send_heartbeat(facts={"queues": {"a": 10, "b": 2}, "free": 100, **facts})
    assert get_free_slots(viewer) == [expected]


def test_free_slots_respect_pauses_and_shared_limits(viewer: Client) -> None:
    for node in ("web-1", "web-2"):
        send_heartbeat(incarnation=f"{node}:1", node=node, facts={"queues": {"a": 10, "b": 10}, "free": 100})
    queues.put("a", global_limit=7)
    storage().insert_jobs([NewJob(kind="k", queue="a")], now=datetime.now(UTC))
    claim("a", take=1)
    assert get_free_slots(viewer) == [13, 13]
    queues.pause("b", node="web-2")
    assert get_free_slots(viewer) == [13, 3]
    queues.pause("a")
    assert get_free_slots(viewer) == [10, 0]


def test_free_slots_count_a_shared_rate_limit_once(viewer: Client) -> None:
    send_heartbeat(facts={"queues": {"a": 10, "b": 10}, "free": 100})
    for name in "ab":
        queues.put(name, rate={"allowed": 9, "period": 3600, "estimate": 2, "resource": "api"})
    assert get_free_slots(viewer) == [4]


def test_queue_has_no_slots_that_other_queues_occupy(viewer: Client) -> None:
    send_heartbeat(facts={"queues": {"a": 10, "b": 10}, "free": 0, "running_by_queue": {"b": 4}})
    storage().insert_jobs([NewJob(kind="k", queue="a")], now=datetime.now(UTC) - timedelta(hours=1))
    assert any(
        "slots are busy, because the workers have reached CONCURRENCY" in alert
        for alert in get_alerts(viewer)
    )
    storage().insert_jobs([NewJob(kind="k", queue="b")], now=datetime.now(UTC))
    assert get_table(viewer, "queues")["b"]["Limits"].startswith("Slots in use: 0 of 4")


def test_refresh_returns_only_a_fragment(viewer: Client) -> None:
    part = read(viewer, "admin:belay_overview_part")
    assert "<html" not in part
    assert "belay-queues" in part
    assert "No problems detected" in part


def test_stored_names_are_escaped(viewer: Client) -> None:
    hostile = '"><script>alert(1)</script>&state'
    now = datetime.now(UTC)
    storage().insert_jobs([NewJob(kind=hostile, queue=hostile)], now=now)
    storage().put_cron(CronRow(name=hostile, expression="@daily", kind=hostile, input={}, opts={}), now=now)
    send_heartbeat(incarnation=hostile, claimed_at=now - timedelta(hours=1))
    page = read(viewer)
    assert "<script>alert" not in page
    [url] = re.findall(r'"Ready" class="belay-number"><a href="([^"]+)">1</a>', page)
    assert viewer.get(unescape(url)).status_code == 200


def test_malformed_rows_are_tolerated(viewer: Client) -> None:
    send_heartbeat(facts=[1], incarnation="odd:1")
    send_heartbeat(facts={"queues": ["a"], "stuck": "many"}, incarnation="odd:2")
    storage().put_queue("odd", {"limit": "much", "colour": 1}, now=datetime.now(UTC))
    assert "invalid options" in read(viewer)


def test_overview_query_count_is_constant(viewer: Client) -> None:
    def count() -> int:
        from django.db import connections

        with CaptureQueriesContext(connections[Job.objects.db]) as queries:
            read(viewer)
        return len(queries)

    def fill(names: range) -> None:
        now = datetime.now(UTC)
        for number in names:
            storage().insert_jobs([NewJob(kind="k", queue=f"q{number}")], now=now)
            rate = {"rate": {"allowed": 5, "period": 60}}
            storage().put_queue(f"q{number}", rate, now=now)
            cron = CronRow(name=f"c{number}", expression="@daily", kind="k", input={}, opts={})
            storage().put_cron(cron, now=now)
            send_heartbeat(incarnation=f"web:{number}")

    fill(range(1))
    before = count()
    fill(range(1, 30))
    assert count() == before


def test_alert_for_no_workers(viewer: Client) -> None:
    jobs.echo.enqueue(1)
    [alert] = get_alerts(viewer)
    assert alert.startswith("Error 1 job is due, but no workers are running.")
    send_heartbeat()
    assert get_alerts(viewer) == []


def test_failures_link_to_their_kind(viewer: Client) -> None:
    for _ in range(3):
        jobs.echo.enqueue(1)
        run(Failed(error={"error": "boom"}))
    assert get_alerts(viewer) == ["Warning 3 belay_testapp.echo jobs failed. View failures"]
    [url] = re.findall(r'<a href="([^"]+)">View failures', read(viewer))
    assert "kind=belay_testapp.echo" in url
    assert viewer.get(unescape(url)).status_code == 200


@pytest.mark.django_db(transaction=True)
def test_overview_without_use_tz(viewer: Client, settings: Any) -> None:
    before = datetime.now(UTC) - timedelta(minutes=10)
    storage().insert_jobs([NewJob(kind="k")], now=before)
    claim(now=before)
    settings.USE_TZ = False
    connection.close()  # The connection caches its time zone handling.
    alert = get_alerts(viewer)[-1]
    later = viewer.get(reverse("admin:belay_job_changelist"), {"state": "scheduled"})
    connection.close()
    assert "A lease expired 9 min" in alert
    assert later.status_code == 200


def test_alert_for_unavailable_storage(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_unavailable() -> None:
        raise Unavailable("the journal has no owner")

    monkeypatch.setattr("django_belay.problems.rules.read_metrics", raise_unavailable)
    [alert] = get_alerts(viewer)
    assert "the journal has no owner" in alert


@pytest.mark.parametrize(
    ("per_key", "usage"), [(False, "Rate limit: 2 of 2"), (True, "Rate limit of the busiest key: 2 of 2")]
)
def test_usage_of_a_strict_rate_limit(viewer: Client, per_key: bool, usage: str) -> None:
    rate = {"allowed": 2, "period": 3600, "strict": True, "per_key": per_key}
    queues.put("default", rate=rate, partition=("meta", "tenant"))
    for tenant in "aaab":
        jobs.echo.using(meta={"tenant": tenant}, run_after=datetime.now(UTC) - timedelta(minutes=20)).enqueue(
            1
        )
    assert len(drain()) == 2 + per_key
    send_heartbeat()
    assert usage in read(viewer)
    [alert] = get_alerts(viewer)
    assert "The rate limit of 2 per 3,600 s" in alert
