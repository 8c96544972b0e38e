"""Retrying jobs, failure groups and the failures page."""

from __future__ import annotations

import json
import re
import smtplib
from datetime import UTC, datetime, timedelta
from html import unescape
from io import StringIO
from typing import Any
from unittest.mock import Mock

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from prometheus_client import CollectorRegistry

from django_belay import client as belay
from django_belay import failures, job, step
from django_belay.admin.actions import scope
from django_belay.contract.outcome import Failed, Retried, iso
from django_belay.contrib.prometheus import BelayCollector
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.testing import drain
from tests.admin.helpers import act, confirm, insert, page_text, user_with
from tests.integration.manual_worker import ack, claim, run

pytestmark = pytest.mark.django_db

PAGE = "admin:belay_failure_changelist"


@job(kind="failures.send", max_attempts=2, backoff=[3000])
def send(ctx, problem: str) -> None:
    if problem == "smtp":
        smtplib.SMTP().putcmd("noop")  # Raises in the standard library, because it isn't connected.
    if problem == "key":
        {}["email"]
    if problem == "other key":
        {}["name"]
    if problem == "fail":
        ctx.fail("no address")
    if problem == "once" and ctx.job.attempt == 1:
        raise ConnectionError
    ctx.sleep("pause", timedelta(days=1))


def fail(problem: str, count: int = 1, *, for_good: bool = True) -> list[int]:
    ids = [send.using(max_attempts=1 if for_good else 2).enqueue(problem).id for _ in range(count)]
    drain(with_scheduled=False)
    wait_for_index()
    return ids


def listed(browser: Client, url: str) -> set[int]:
    page = browser.get(url).content.decode()
    return {int(job_id) for job_id in re.findall(r"/job/(\d+)/change/", page)}


def jobs_url(query: str) -> str:
    return f"{reverse('admin:belay_job_changelist')}?{query}"


def group_queries(page: Any) -> list[str]:
    return [unescape(query) for query in re.findall(r'name="group" value="(.*?)"', page.content.decode())]


def act_on_groups(browser: Client, action: str, *groups: str, query: str = "") -> Any:
    return act(browser, action, group=groups, from_query=query, **{"from": "failures"})


def criteria(page: Any) -> list[str]:
    return list(page.context["criteria"])


def fail_with(kind: str = "shop.pay", queue: str = "default", **error: Any) -> int:
    job_id = insert(kind=kind, queue=queue)
    ack(claim(queue=queue)[0], Failed(error={"type": "OSError", "error": "boom", **error}))
    wait_for_index()
    return job_id


def test_retrying_excludes_scheduled_sleeping_and_due_jobs(admin_client: Client) -> None:
    [recovered] = fail("once", for_good=False)
    belay.reschedule(recovered, timedelta(0))
    [sleeping] = fail("none")
    due, retrying = fail("smtp", 2, for_good=False)
    belay.reschedule(due, timedelta(0))
    later = send.using(run_after=timedelta(hours=1)).enqueue("none").id
    wait_for_index()
    assert Job.objects.get(pk=recovered).attempt == 1
    assert [job.pk for job in Job.objects.retrying()] == [retrying]
    assert listed(admin_client, jobs_url("state=retrying")) == {retrying}
    assert listed(admin_client, jobs_url("state=scheduled")) == {recovered, sleeping, later}
    assert admin_client.get(jobs_url("")).content.decode().count(">retrying</span>") == 1


def test_overview_stats_and_metrics_report_retrying_jobs(viewer: Client) -> None:
    fail("smtp", 3, for_good=False)
    send.using(run_after=timedelta(hours=1)).enqueue("none")
    wait_for_index()
    overview = viewer.get(reverse("admin:belay_overview")).content.decode()
    links = {unescape(url): text for url, text in re.findall(r'<a href="([^"]*)"[^>]*>(\d+)</a>', overview)}
    counts = {url.partition("state=")[2].partition("&")[0]: text for url, text in links.items()}
    assert counts.items() >= {"scheduled": "1", "retrying": "3"}.items()

    call_command("belay_stats", stdout=(text := StringIO()))
    assert ["default", "0", "1", "3"] in [line.split()[:4] for line in text.getvalue().splitlines()]
    call_command("belay_stats", format="jsonl", stdout=(line := StringIO()))
    assert json.loads(line.getvalue()).items() >= {"scheduled": 4, "retrying": 3}.items()
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    assert registry.get_sample_value("belay_retrying_jobs", {"queue": "default"}) == 3


def test_jobs_are_grouped_by_exception_and_line_of_project_code() -> None:
    start = datetime.now(UTC)
    fail("smtp", 2)
    [latest] = fail("smtp", for_good=False)
    fail("key", 2)
    fail("other key")
    smtp, key, other = failures.group_failures().groups
    assert (smtp.kind, smtp.exception) == ("failures.send", "smtplib.SMTPServerDisconnected")
    assert (smtp.failed, smtp.retrying, smtp.sample_id) == (2, 1, latest)
    assert re.fullmatch(r"tests\.admin\.test_failures:\d+ in send", smtp.location)
    assert start <= smtp.first_seen < smtp.last_seen <= datetime.now(UTC)
    assert [(group.exception, group.failed) for group in (key, other)] == [("KeyError", 2), ("KeyError", 1)]
    assert key.location != other.location
    assert failures.group_failures(queue="mail").groups == []


def test_first_seen_is_the_first_attempt_with_that_exception() -> None:
    now = datetime.now(UTC)
    insert()
    run(Retried(ready_at=now, error={"type": "OSError", "at": iso(now - timedelta(hours=2))}))
    run(Failed(error={"type": "OSError", "at": iso(now)}))
    wait_for_index()
    [group] = failures.group_failures().groups
    assert (group.first_seen, group.last_seen) == (now - timedelta(hours=2), now)


@pytest.mark.release
def test_each_group_selects_exactly_its_jobs(admin_client: Client) -> None:
    expected = [{*fail("smtp"), *fail("smtp", for_good=False)}, {*fail("key")}, {*fail("other key")}]
    expected.append({*fail("fail")})
    for error in ({"error": "lease_expired"}, {"error": "budget_exceeded"}, {"error": "** (RuntimeError)"}):
        expected.append({insert(kind="Shop.Worker")})
        run(Failed(error=error))
    wait_for_index()
    page = admin_client.get(reverse(PAGE))
    queries = group_queries(page)
    found = [sorted(listed(admin_client, jobs_url(f"state=failing&{query}"))) for query in queries]
    assert sorted(found) == list(map(sorted, expected))
    confirmations = [act_on_groups(admin_client, "retry", query) for query in queries]
    assert [sorted(row[0] for row in each.context["preview"]) for each in confirmations] == found
    assert sum("with a higher budget" in page_text(each) for each in confirmations) == 1
    for text in (
        "Worker lost (lease expired)",
        "Other errors",
        "no address",
        "Traceback (most recent call",
    ):
        assert text in page_text(page)
    assert re.search(r"most recent call last\): File \S+test_failures.py", page_text(page))
    assert "runner.py" not in page_text(page)


@pytest.mark.release
def test_retry_and_cancel_change_only_the_group(admin_client: Client) -> None:
    smtp = fail("smtp", 2) + fail("smtp", for_good=False)
    [failed], [retrying] = fail("key"), fail("key", for_good=False)
    retry_smtp, cancel_key = group_queries(admin_client.get(reverse(PAGE)))
    confirm(admin_client, "retry", act_on_groups(admin_client, "retry", retry_smtp))
    confirm(admin_client, "cancel", act_on_groups(admin_client, "cancel", cancel_key), reason="")
    assert {job.pk for job in Job.objects.ready()} == set(smtp)
    assert [belay.get(job_id).state for job_id in (failed, retrying)] == ["failed", "cancelled"]
    assert {int(entry.object_id) for entry in LogEntry.objects.all()} == {*smtp, retrying}


def test_command_retries_retrying_jobs() -> None:
    [retrying] = fail("smtp", for_good=False)
    fail("key")
    call_command("belay_jobs", "retry", "--state", "retrying", stdout=StringIO())
    wait_for_index()
    assert [job.pk for job in Job.objects.ready()] == [retrying]


def test_errors_require_the_payload_permission(viewer: Client) -> None:
    fail("key")
    fail("smtp")
    page = viewer.get(reverse(PAGE))
    assert "failures.send 2 0" in page_text(page)
    assert not re.search("KeyError|SMTPServer|test_failures|/act/", page.content.decode())
    for text, groups in (("KeyError", 0), ("email", 0), ("test_failures", 0), ("send", 1)):
        assert len(viewer.get(reverse(PAGE), {"q": text}).context["groups"]) == groups
    operator = user_with("view_job", "dismiss_job", name="operator")
    [group] = group_queries(operator.get(reverse(PAGE)))
    page = act_on_groups(operator, "dismiss", group)
    assert criteria(page) == ["Jobs of kind failures.send, with any error."]
    assert not re.search(r"KeyError|SMTPServer|\bemail\b", page.content.decode())
    assert act_on_groups(operator, "dismiss", f"{group}&failure=KeyError@").status_code == 403
    assert act_on_groups(viewer, "dismiss", group).status_code == 403
    assert confirm(operator, "dismiss", page) == ["2 jobs were dismissed."]
    assert viewer.get(jobs_url("failure=KeyError@")).status_code == 403
    assert user_with("view_queue").get(reverse(PAGE)).status_code == 403


def test_older_failures_are_on_the_next_page(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failures, "MAX_JOBS", 2)
    fail("key")
    fail("smtp", 2)
    first = admin_client.get(reverse(PAGE))
    assert "2+ 0" in page_text(first)
    assert "KeyError" not in page_text(first)
    older = re.search(r'href="([^"]*)" rel="next"', first.content.decode())
    assert older
    assert "KeyError" in page_text(admin_client.get(unescape(older[1])))


def test_errors_are_escaped(admin_client: Client) -> None:
    bad = '"><script>alert(1)</script>'
    insert(kind=bad)
    run(Failed(error=dict.fromkeys(("type", "error", "location", "traceback", "at"), bad)))
    wait_for_index()
    for query in ({}, {"kind": bad}, {"q": bad, "dismissed": bad}, {"queue": f"{bad}\0", "before": bad}):
        page = admin_client.get(reverse(PAGE), query)
        assert page.status_code == 200
        assert b"<script>alert" not in page.content
    [group] = group_queries(admin_client.get(reverse(PAGE)))
    for page in (act_on_groups(admin_client, "retry", group), act(admin_client, "retry", query=f"q={bad}")):
        assert "Retry 1 job" in page_text(page)
        assert b"<script>alert" not in page.content


@pytest.mark.release
def test_dismissed_and_expected_failures_leave_the_page(admin_client: Client) -> None:
    first, second, kept = fail_with(), fail_with(type="KeyError"), fail_with(location="shop:1 in pay")
    expected = fail_with(expected=True)
    groups = [query for query in group_queries(admin_client.get(reverse(PAGE))) if "shop%3A1" not in query]
    page = act_on_groups(admin_client, "dismiss", *groups)
    assert confirm(admin_client, "dismiss", page) == ["2 jobs were dismissed."]
    logged = LogEntry.objects.values_list("object_id", "change_message")
    assert set(logged) == {(str(first), "Dismissed."), (str(second), "Dismissed.")}
    assert {job.pk for job in Job.objects.failed() if job.is_dismissed} == {first, second}
    [group] = admin_client.get(reverse(PAGE)).context["groups"]
    assert listed(admin_client, group["failed_url"]) == {kept}
    assert listed(admin_client, jobs_url("state=unresolved")) == {kept}
    assert act_on_groups(admin_client, "retry", *groups).context["preview"] == []

    everything = admin_client.get(reverse(PAGE), {"dismissed": 1}).context["groups"]
    assert [(group["failed"], group["dismissed"]) for group in everything] == [(2, 1), (1, 0), (1, 1)]
    assert "Dismiss 3 jobs" in page_text(act_on_groups(admin_client, "dismiss", *groups, query="dismissed=1"))
    confirm(admin_client, "retry", act_on_groups(admin_client, "retry", *groups, query="dismissed=1"))
    assert {job.pk for job in Job.objects.ready() if not job.is_dismissed} == {first, second, expected}
    ack(claim()[0], Failed(error={"error": "again"}))
    wait_for_index()
    assert Job.objects.unresolved().count() == 2


@pytest.mark.postgres
@pytest.mark.parametrize("include_dismissed", [False, True])
def test_failed_jobs_are_read_in_the_order_of_an_index(include_dismissed: bool) -> None:
    with CaptureQueriesContext(connection) as queries:
        failures.group_failures(include_dismissed=include_dismissed)
    [sql] = [query["sql"] for query in queries if "= 'failed'" in query["sql"]]
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_sort = off")
        cursor.execute(f"EXPLAIN {sql}")
        assert "Sort" not in str(cursor.fetchall())


def test_group_is_not_cut_off_when_counting_stops(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scope, "MAX_COUNTED_IN_GROUPS", 1)
    for _ in range(3):
        fail_with()
    page = act_on_groups(admin_client, "dismiss", "kind=shop.pay&failure=OSError@")
    assert "Dismiss 1+ job" in page_text(page)
    assert confirm(admin_client, "dismiss", page) == ["3 jobs were dismissed."]


def test_invalid_selections_change_nothing(admin_client: Client) -> None:
    fail_with()
    page = act_on_groups(admin_client, "dismiss", query="q=pay")
    assert page.url == f"{reverse(PAGE)}?q=pay"
    assert "Select at least one group" in page_text(admin_client.get(page.url))
    assert act_on_groups(admin_client, "dismiss", "kind=%00").status_code == 400
    assert act_on_groups(admin_client, "dismiss", *["kind=shop.pay"] * 51).status_code == 400
    assert act_on_groups(admin_client, "dismiss", "").context["preview"] == []


def test_search_selects_whole_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    oldest = fail_with("mail.send", type="KeyError")
    order, latest = fail_with(error="No order 4711"), fail_with()
    located = fail_with(location="shop.mail:7 in pay")

    def search(text: str) -> list[tuple[int, int]]:
        return [(group.sample_id, group.failed) for group in failures.group_failures(search=text).groups]

    assert search("ORDER 4711") == [(order, 2)]
    assert search("oserror") == [(latest, 2), (located, 1)]
    assert search("keyerror 4711") == []
    monkeypatch.setattr(failures, "MAX_JOBS", 2)
    assert search("mail") == [(located, 1), (oldest, 1)]


def test_trend_covers_only_the_time_whose_failures_were_read(monkeypatch: pytest.MonkeyPatch) -> None:
    for hours in (30, 23.5, 2.5, 2.5, -0.01):
        fail_with(at=iso(datetime.now(UTC) - timedelta(hours=hours)))
    found = failures.group_failures()
    assert (found.period, found.groups[0].trend) == (timedelta(hours=24), [1, *[0] * 20, 2, 0, 1])
    monkeypatch.setattr(failures, "MAX_JOBS", 2)
    assert failures.group_failures().period < timedelta(hours=1)


def test_confirmation_names_the_groups_and_the_queue(admin_client: Client) -> None:
    fail_with(location="shop:1 in pay")
    in_queue = fail_with(queue="mail", location="shop:1 in pay")
    groups = ("kind=shop.pay&failure=OSError@shop:1+in+pay", "kind=shop.ship&failure=lease_expired@")
    page = act_on_groups(admin_client, "retry", *groups, query="queue=mail")
    assert criteria(page) == [
        "Jobs of kind shop.pay whose last error is “OSError” at shop:1 in pay.",
        "Jobs of kind shop.ship whose last error is “Worker lost (lease expired)”.",
        "Only jobs in queue mail.",
    ]
    assert "Retry 1 job" in page_text(page)
    assert f"shop.pay {in_queue} failed OSError: boom" in page_text(page)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("query", "lines"),
    [
        ("", ["No filter is set, so every job is selected."]),
        (
            "q=boom&state=failing&queue=default&workflow=&p=older-9",
            ["Search: “boom”", "State: failed or retrying", "Queue: default"],
        ),
        ("failure=OSError@shop:1&attempt__gt=0", ["Failure: OSError shop:1", "attempt__gt = 0"]),
        (
            "finished_at__range__gte_0=2020-01-02&finished_at__range__gte_1=03:00"
            "&finished_at__range__lte_0=2100-01-01&parent=7",
            ["Finish time: from 2020-01-02 03:00 until 2100-01-01", "Parent: 7"],
        ),
    ],
)
def test_confirmation_names_the_filters(admin_client: Client, query: str, lines: list[str]) -> None:
    job_id = fail_with()
    page = act(admin_client, "retry", query=query)
    assert criteria(page) == lines
    assert all(line in page_text(page) for line in lines)
    assert criteria(act(admin_client, "retry", ids=[job_id], query=query)) == []


class ElsewhereRouter:
    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        return "elsewhere" if model._meta.app_label == "belay" else None


def test_commands_and_metrics_ignore_routers(settings: Any) -> None:
    [failed], _ = fail("key"), fail("key", for_good=False)
    settings.DATABASE_ROUTERS = [ElsewhereRouter()]
    call_command("belay_stats", format="jsonl", stdout=(line := StringIO()))
    assert json.loads(line.getvalue())["retrying"] == 1
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    assert registry.get_sample_value("belay_retrying_jobs", {"queue": "default"}) == 1
    call_command("belay_jobs", "retry", failed, stdout=StringIO())
    assert belay.get(failed).state == "ready"


def test_unreadable_models_hide_only_the_retrying_metric(monkeypatch: pytest.MonkeyPatch) -> None:
    fail("key")
    monkeypatch.setattr("django_belay.problems.metrics.count_retrying", Mock(side_effect=OperationalError))
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    assert registry.get_sample_value("belay_jobs", {"queue": "default", "state": "failed"}) == 1
    assert registry.get_sample_value("belay_retrying_jobs", {"queue": "default"}) is None


@step(max_attempts=3, backoff=[3000])
def charge() -> None:
    raise ConnectionError("Jane Doe is offline")


@job(kind="failures.bill")
def bill() -> None:
    charge()


@pytest.mark.release
def test_job_that_retries_a_step(admin_client, viewer):
    handle = bill.enqueue()
    sleeping = fail("none")
    page = admin_client.get(reverse(PAGE))
    [group] = group_queries(page)
    assert "ConnectionError" in group
    for query in "state=retrying", f"state=failing&{group}", "q=offline":
        assert listed(admin_client, jobs_url(query)) == {handle.id}
    assert listed(admin_client, jobs_url("state=scheduled")) == set(sleeping)
    for url in reverse(PAGE), jobs_url(""), reverse("admin:belay_job_change", args=[handle.id]):
        assert b"Jane Doe" in admin_client.get(url).content
        assert b"Jane Doe" not in viewer.get(url).content
    confirm(admin_client, "retry", act_on_groups(admin_client, "retry", group))
    drain()
    assert belay.get_steps(handle.id)[-1].name == "$retry:charge#1:2"
