"""The desk's overview: who sees it, what it says, what it costs."""

from __future__ import annotations

import re
from datetime import timedelta
from html import unescape
from typing import Any

import psycopg
import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from django_belay import queues, schedules
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.exceptions import Unavailable
from django_belay.models import Job
from django_belay.storage.base import CronRow, NodeRow
from django_belay.testing.postgres import PostgresServer
from tests.app import jobs
from tests.integration.manual_worker import claim, end, run, storage

pytestmark = pytest.mark.django_db


@pytest.fixture
def viewer(client: Client) -> Client:
    """Somebody who may look at jobs and nothing else."""
    user = User.objects.create_user("viewer", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(user)
    return client


def read(client: Client, name: str = "admin:belay_overview") -> str:
    answer = client.get(reverse(name))
    assert answer.status_code == 200
    return answer.content.decode()


def alarms(client: Client) -> list[str]:
    """The sentences that come first, in plain text."""
    found = re.findall(r'<li class="belay-alarm.*?</li>', read(client), re.DOTALL)
    return [unescape(re.sub(r"<[^>]+>", "", one)) for one in found]


def beat(**options: Any) -> None:
    """A worker process that is well unless told otherwise."""
    now = timezone.now()
    facts = {"queues": {"default": 10, "mail": 5, "ai": 5}, "running": 0, "free": 100}
    node = {"incarnation": "web-1:1", "node": "web-1", "started_at": now - timedelta(hours=1)}
    storage().heartbeat(NodeRow(**{**node, "beat_at": now, "claimed_at": now, "facts": facts, **options}))


def test_whoever_may_see_jobs_finds_it_on_the_admins_pages(viewer: Client) -> None:
    assert reverse("admin:belay_overview") in read(viewer, "admin:index")
    assert "No problems detected" in read(viewer)


def test_others_are_refused(client: Client) -> None:
    client.force_login(User.objects.create_user("nobody", is_staff=True))
    for name in ("admin:belay_overview", "admin:belay_overview_part"):
        assert client.get(reverse(name)).status_code == 403
    client.logout()
    assert client.get(reverse("admin:belay_overview_part")).status_code == 302


def test_a_queues_counts_lead_to_its_jobs(viewer: Client) -> None:
    beat()
    jobs.send_receipt.enqueue(1)
    jobs.echo.enqueue(1)
    page = read(viewer)
    [url] = re.findall(r'<dt>ready</dt><dd><a href="([^"]+mail[^"]+)">1</a>', page)
    listed = viewer.get(unescape(url)).content.decode()
    assert "belay_testapp.send_receipt<br>" in listed
    assert "belay_testapp.echo<br>" not in listed


def test_it_says_how_jobs_ended(viewer: Client) -> None:
    for outcome in (Succeeded(b"null"), Succeeded(b"null"), Failed(error={"error": "boom"})):
        jobs.echo.enqueue(1)
        run(outcome)
    assert "3 finished, 33% failed" in read(viewer)


def test_the_part_is_what_changes_and_nothing_around_it(viewer: Client) -> None:
    part = read(viewer, "admin:belay_overview_part")
    assert "<html" not in part
    assert part.strip() in read(viewer).replace("\r", "") or "belay-queues" in part


def test_names_from_rows_are_inert(viewer: Client) -> None:
    hostile = '"><script>alert(1)</script>&state'
    now = timezone.now()
    storage().insert_jobs([NewJob(kind=hostile, queue=hostile)], now=now)
    storage().put_cron(CronRow(name=hostile, expression="@daily", kind=hostile, input={}, opts={}), now=now)
    beat(incarnation=hostile, claimed_at=now - timedelta(hours=1))
    page = read(viewer)
    assert "<script>alert" not in page
    [url] = re.findall(r'<dt>ready</dt><dd><a href="([^"]+)">1</a>', page)
    assert viewer.get(unescape(url)).status_code == 200


def test_odd_rows_of_others_break_nothing(viewer: Client) -> None:
    beat(facts=[1], incarnation="odd:1")
    beat(facts={"queues": ["a"], "stuck": "many"}, incarnation="odd:2")
    storage().put_queue("odd", {"limit": "much", "colour": 1}, now=timezone.now())
    assert "invalid options" in read(viewer)


def test_the_number_of_queries_does_not_grow(viewer: Client) -> None:
    def count() -> int:
        from django.db import connections

        with CaptureQueriesContext(connections[Job.objects.db]) as found:
            read(viewer)
        return len(found)

    def fill(names: range) -> None:
        now = timezone.now()
        for number in names:
            storage().insert_jobs([NewJob(kind="k", queue=f"q{number}")], now=now)
            rate = {"rate": {"allowed": 5, "period": 60}}
            storage().put_queue(f"q{number}", rate, now=now)
            cron = CronRow(name=f"c{number}", expression="@daily", kind="k", input={}, opts={})
            storage().put_cron(cron, now=now)
            beat(incarnation=f"web:{number}")

    fill(range(1))
    before = count()
    fill(range(1, 30))
    assert count() == before


# -- what needs attention ------------------------------------------------------------------


def test_no_worker(viewer: Client) -> None:
    jobs.echo.enqueue(1)
    [said] = alarms(viewer)
    assert said.startswith("Error 1 job is due, but no workers are running.")
    beat()
    assert alarms(viewer) == []


def test_a_worker_that_lives_and_claims_nothing(viewer: Client) -> None:
    beat(claimed_at=timezone.now() - timedelta(minutes=10))
    [said] = alarms(viewer)
    assert "Worker web-1:1 is running but has not claimed jobs for 10 min" in said


def test_a_queue_that_no_worker_serves(viewer: Client) -> None:
    beat()
    storage().insert_jobs([NewJob(kind="k", queue="forgotten")], now=timezone.now())
    [said] = alarms(viewer)
    assert "Queue forgotten has 1 job due but no workers" in said


def test_a_paused_queue_where_jobs_are_due(viewer: Client) -> None:
    beat()
    queues.pause("default")
    assert alarms(viewer) == []
    jobs.echo.enqueue(1)
    [said] = alarms(viewer)
    assert "default is paused and has 1 job due" in said


@pytest.mark.parametrize(
    ("opts", "running", "why"),
    [
        ({}, 0, "although workers have free slots"),
        ({"partition": ["input", "tenant"]}, 0, "the same partition key"),
        ({"global_limit": 1}, 1, "global concurrency limit"),
        ({"rate": {"allowed": 0, "period": 60}}, 0, "rate limit has been reached"),
        ({}, 10, "all worker slots are busy"),
    ],
)
def test_why_jobs_wait_for_long(viewer: Client, opts: dict[str, Any], running: int, why: str) -> None:
    beat()
    storage().put_queue("default", opts, now=timezone.now())
    before = timezone.now() - timedelta(minutes=20)
    storage().insert_jobs([NewJob(kind="k") for _ in range(running + 1)], now=before)
    if running:
        claim(take=running)
    [said] = alarms(viewer)
    assert why in said


def test_many_failures(viewer: Client) -> None:
    for _ in range(3):
        jobs.echo.enqueue(1)
        run(Failed(error={"error": "boom"}))
    [said] = alarms(viewer)
    assert said.startswith("Error 3 jobs in queue default failed in the last hour.")
    [url] = re.findall(r'<a href="([^"]+)">View failed jobs', read(viewer))
    listed = viewer.get(unescape(url)).content.decode()
    assert len(re.findall(r"/[0-9]+/change/", listed)) == 3


def test_leases_that_nobody_takes_back(viewer: Client) -> None:
    beat()
    before = timezone.now() - timedelta(minutes=10)
    storage().insert_jobs([NewJob(kind="k")], now=before)
    claim(now=before)
    [said] = alarms(viewer)
    assert "A lease expired 9 min" in said


@pytest.mark.django_db(transaction=True)
def test_a_project_without_time_zones_has_the_page(viewer: Client, settings: Any) -> None:
    before = timezone.now() - timedelta(minutes=10)
    storage().insert_jobs([NewJob(kind="k")], now=before)
    claim(now=before)
    settings.USE_TZ = False
    connection.close()  # it has learned what a timestamp becomes
    said = alarms(viewer)[-1]
    later = viewer.get(reverse("admin:belay_job_changelist"), {"state": "scheduled"})
    connection.close()
    assert "A lease expired 9 min" in said
    assert later.status_code == 200


def test_schedules_that_are_broken_missed_or_fail(viewer: Client) -> None:
    beat()
    now = timezone.now()
    for name, expression, kind in (("broken", "@nightly", "k"), ("strange", "@daily", "no.such")):
        storage().put_cron(CronRow(name=name, expression=expression, kind=kind, input={}, opts={}), now=now)
    missed = CronRow(
        name="missed", expression="* * * * *", kind="belay_testapp.echo", input={"value": 1}, opts={}
    )
    storage().put_cron(missed, now=now - timedelta(hours=1))
    schedules.put("fails", "@yearly", jobs.echo, {"value": 1})
    fired = NewJob(kind="k", cron_name="fails", cron_slot=now.replace(microsecond=0))
    storage().fire_cron(fired, now=now)
    [job] = claim()
    end(job, Failed(error={"error": "boom"}))
    said = " ".join(alarms(viewer))
    assert "Schedule broken cannot run: Invalid cron expression '@nightly'" in said
    assert "Schedule strange enqueues no.such, which is not registered in this project" in said
    assert "Schedule missed missed its run at" in said
    assert "The last job of schedule fails failed" in said


@pytest.mark.postgres
def test_a_transaction_that_keeps_vacuum_from_its_work(
    viewer: Client, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    beat()
    monkeypatch.setattr("django_belay.admin.overview.alerts.OLD_TRANSACTION_S", 0.0)
    name = connection.settings_dict["NAME"]
    with psycopg.connect(postgres_server.dsn, dbname=name, application_name="the report") as other:
        other.execute("SELECT 1")
        [said] = alarms(viewer)
        assert "A transaction from the report has been open for" in said
        assert f"pg_terminate_backend({other.info.backend_pid})" in said


def test_a_storage_that_does_not_answer(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def away() -> None:
        raise Unavailable("the journal has no owner")

    monkeypatch.setattr("django_belay.admin.overview.views.read_metrics", away)
    [said] = alarms(viewer)
    assert "the journal has no owner" in said
