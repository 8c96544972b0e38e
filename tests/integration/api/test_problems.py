"""What counts as a problem."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from io import StringIO
from types import SimpleNamespace

import psycopg
import pytest
from django.core.management import CommandError, call_command
from django.db import InterfaceError, OperationalError, connection

from django_belay import client, conf, queues, schedules
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.engine.processes.liveness import hash_kind
from django_belay.problems import find_problems
from django_belay.problems.alerts import build_alert
from django_belay.storage.base import CronRow, NodeRow
from django_belay.testing import simulated_time
from tests.app import jobs
from tests.integration.manual_worker import ack, claim, run, storage

pytestmark = pytest.mark.django_db
ECHO = "belay_testapp.echo"
BOOM = {"error": "Jane Doe is insolvent"}


def found():
    return {problem.key: problem.level for problem in find_problems()}


def texts():
    return " ".join(problem.text for problem in find_problems())


def send_heartbeat(name="web-1:1", *, claimed_ago=0, serves=("default", "mail"), kinds=None):
    now = conf.clock().now()
    claimed_at, facts = now - timedelta(seconds=claimed_ago), {"queues": dict.fromkeys(serves, 10)}
    if kinds is not None:
        facts["kinds"] = list(map(hash_kind, kinds))
    storage().heartbeat(
        NodeRow(
            incarnation=name, node="n", started_at=claimed_at, beat_at=now, claimed_at=claimed_at, facts=facts
        )
    )


def fail(**marks):
    jobs.echo.enqueue(1)
    return run(Failed(error={**BOOM, **marks}))


def test_no_workers():
    assert found() == {}
    jobs.echo.enqueue(1)
    assert found() == {"no-workers": "error"}
    send_heartbeat()
    assert found() == {}


def test_stuck_worker_is_not_also_absent():
    jobs.echo.enqueue(1)
    send_heartbeat(claimed_ago=600)
    assert found() == {"stuck:web-1:1": "error"}
    assert "has not claimed jobs for 10 min" in texts()
    send_heartbeat("web-2:1", serves=["mail"])
    storage().insert_jobs([NewJob(kind="k", queue="forgotten")], now=datetime.now(UTC))
    assert found() == {"stuck:web-1:1": "error", "unserved:forgotten": "error"}


def test_full_disk_comes_first_and_brings_no_advice_to_restart(monkeypatch):
    if conf.get().backend == conf.POSTGRES:
        pytest.skip("PostgreSQL doesn't report its free space.")
    send_heartbeat(claimed_ago=600)
    assert "Restart it" in texts()
    monkeypatch.setattr("django_belay.problems.rules.LOW_SPACE_BYTES", 2**62)
    assert list(found()) == ["disk-space", "stuck:web-1:1"]
    assert "don't stop the worker" in texts()
    assert "Restart" not in texts()


def test_pruning_that_falls_behind():
    send_heartbeat()
    [node] = storage().list_nodes()
    storage().heartbeat(replace(node, facts={**node.facts, "prune_lag_s": 1200}))
    assert found() == {"pruning": "warning"}
    assert "pruning is 20 min behind" in texts()
    for facts in ({"prune_lag_s": "long"}, {"prune_lag_s": 1200, "state": "stopped"}):
        storage().heartbeat(replace(node, facts=facts))
        assert found() == {}


@pytest.mark.first_case
@pytest.mark.parametrize(("skew_s", "direction"), [(300, "ahead of"), (-300, "behind")])
def test_worker_with_a_wrong_clock(skew_s, direction):
    def beat(name, ago_s=0, **facts):
        at = storage().read_clock() + timedelta(seconds=min(skew_s, 0) - ago_s)  # A worker allows for a lead.
        facts = {"clock_skew_s": skew_s, **facts}
        storage().heartbeat(
            NodeRow(incarnation=name, node="web-1", started_at=at, beat_at=at, claimed_at=at, facts=facts)
        )

    beat("web-1:1")
    beat("web-1:2")
    [problem] = find_problems()
    assert (problem.key, problem.level) == ("clock:web-1", "warning")
    assert f"node web-1 is 5 min {direction} the storage backend's" in problem.text
    beat("web-1:1", ago_s=60)  # It was killed.
    assert found() == {"clock:web-1": "warning"}
    for facts in ({"state": "stopped"}, {"clock_skew_s": "much"}):
        beat("web-1:2", **facts)
        assert found() == {}


def test_kind_that_no_worker_of_its_queue_knows():
    before = datetime.now(UTC) - timedelta(minutes=1)
    later = NewJob(kind="shop.bill", ready_at=before + timedelta(days=9))
    storage().insert_jobs([NewJob(kind="shop.bill"), later, NewJob(kind="$cleanup:kept")], now=before)
    send_heartbeat(kinds=["kept"])
    send_heartbeat("mail:1", serves=["mail"], kinds=["shop.bill"])
    assert found() == {"unknown-kind:shop.bill": "warning"}
    assert "2 shop.bill jobs cannot run" in texts()
    for kinds in (["shop.bill"], None):  # A worker that has the function, or is too old to say.
        send_heartbeat("web-2:1", kinds=kinds)
        assert found() == {}
    send_heartbeat("web-2:1", kinds=[])
    for job in client.list_jobs(kind="shop.bill"):
        client.cancel(job.id)
    assert found() == {}


def test_new_kind_may_be_ahead_of_its_workers_for_an_hour():
    with simulated_time() as clock:
        send_heartbeat(claimed_ago=5, kinds=[])
        storage().insert_jobs([NewJob(kind="new", ready_at=clock.now() + timedelta(1))], now=clock.now())
        assert found() == {}
        clock.advance(3601)
        [node] = storage().list_nodes()
        storage().heartbeat(replace(node, beat_at=clock.now(), claimed_at=clock.now()))
        assert found() == {"unknown-kind:new": "warning"}


def test_paused_queue_with_due_jobs():
    send_heartbeat()
    queues.pause("default")
    assert found() == {}
    jobs.echo.enqueue(1)
    assert found() == {"paused:default": "warning"}


def test_one_failing_kind_in_a_busy_queue():
    fail()
    storage().insert_jobs([NewJob(kind="k") for _ in range(40)], now=datetime.now(UTC))
    for job in claim(take=40):
        ack(job, Succeeded(b"null"))
    [problem] = find_problems()
    assert problem.as_dict() == {
        "key": f"failing:{ECHO}",
        "level": "warning",
        "text": f"1 {ECHO} job failed.",
        "queue": "default",
    }


def test_failures_stay_until_they_are_retried_or_dismissed(belay_clock):
    first, second = fail(), fail()
    belay_clock.advance(timedelta(days=2))
    send_heartbeat()
    assert texts() == f"2 {ECHO} jobs failed."
    client.dismiss(first.id)
    assert texts() == f"1 {ECHO} job failed."
    client.retry(second.id)
    assert found() == {}


def test_expected_failures_are_no_problem():
    fail(expected=True)
    assert found() == {}


def retry(job, **marks):
    ack(job, Retried(error={**BOOM, **marks}, ready_at=datetime.now(UTC)))


def test_job_that_keeps_failing_is_a_problem_also_while_it_runs():
    send_heartbeat()
    jobs.echo.enqueue(1)
    for _ in range(3):
        assert found() == {}
        retry(*claim())
    assert texts() == f"1 {ECHO} job is retrying after errors."
    [job] = claim()
    assert found() == {f"failing:{ECHO}": "warning"}
    ack(job, Succeeded(b"null"))
    assert found() == {}


@pytest.mark.parametrize(
    ("count", "expected", "is_found"), [(9, False, False), (10, False, True), (10, True, False)]
)
def test_many_retrying_jobs(count, expected, is_found, monkeypatch):
    monkeypatch.setattr("django_belay.problems.failing.registry", SimpleNamespace(extensions=[object()]))
    send_heartbeat()
    storage().insert_jobs([NewJob(kind="k") for _ in range(count)], now=datetime.now(UTC))
    for job in claim():
        retry(job, expected=expected)
    assert bool(found()) == is_found


def test_unreclaimed_lease():
    send_heartbeat()
    before = datetime.now(UTC) - timedelta(minutes=10)
    storage().insert_jobs([NewJob(kind="k")], now=before)
    claim(now=before)
    assert found() == {"expired-leases": "error"}


def test_invalid_and_unregistered_schedules():
    rows = {"broken": (ECHO, {"Jane Doe": 1}), "strange": ("no.such", {})}
    for name, (kind, input) in rows.items():
        row = CronRow(name=name, expression="@daily", kind=kind, input=input, opts={})
        storage().put_cron(row, now=datetime.now(UTC))
    assert found() == {"schedule:broken": "error", "schedule:strange": "warning"}
    assert "Jane Doe" in schedules.get("broken").problem
    assert "Jane Doe" not in texts()


def set_cron(settings, expression, **options):
    entry = {"expression": expression, "kind": ECHO, "input": {"value": 1}, "timezone": "UTC", **options}
    settings.BELAY = {**settings.BELAY, "CRONS": {"report": entry}}


def test_recovery_keeps_the_time_of_a_missed_run(settings):
    set_cron(settings, "30 6 * * *")
    with simulated_time(datetime(2030, 1, 9, 6, 30, tzinfo=UTC)) as clock:
        tick()
        clock.advance(timedelta(days=1, minutes=10))
        alert = build_alert([], find_problems(), None)
    assert alert.subject == "Resolved: Schedule report missed its run at 2030-01-10 06:30 UTC."


def tick():
    schedules.make_scheduler(storage()).fire_due()
    for job in claim(now=conf.clock().now()):
        ack(job, Succeeded(b"null"))


@pytest.mark.parametrize("has_fired", [False, True])
def test_schedule_that_stopped_firing(belay_clock, settings, has_fired):
    set_cron(settings, "@every 1h")
    scheduler = schedules.make_scheduler(storage())
    scheduler.fire_due()
    if has_fired:
        belay_clock.advance(3600)
        assert scheduler.fire_due()
        ack(*claim(now=belay_clock.now()), Succeeded(b"null"))
    assert found() == {}
    belay_clock.advance(2 * 3600)
    assert found() == {"schedule:report": "error"}
    send_heartbeat()
    tick()
    assert found() == {}


def test_edited_schedule_has_not_missed_earlier_runs(belay_clock, settings):
    set_cron(settings, "@daily")
    scheduler = schedules.make_scheduler(storage())
    scheduler.fire_due()
    belay_clock.advance(timedelta(days=1))
    scheduler.fire_due()
    tick()
    belay_clock.advance(timedelta(days=2))
    set_cron(settings, "@every 1h")
    tick()
    assert schedules.get("report").last_slot is not None
    assert found() == {}


def test_schedule_fired_by_a_clock_set_ahead():
    schedules.put("report", "@daily", jobs.echo, {"value": 1}, timezone="UTC")
    slot = datetime.now(UTC).replace(microsecond=0) + timedelta(days=30)
    storage().fire_crons([NewJob(kind="k", cron_name="report", cron_slot=slot)], now=datetime.now(UTC))
    send_heartbeat()
    assert found() == {"schedule:report": "error"}


@pytest.mark.postgres
def test_long_transaction(postgres_server, monkeypatch):
    monkeypatch.setattr("django_belay.problems.rules.OLD_TRANSACTION_S", 0.0)
    name = connection.settings_dict["NAME"]
    with psycopg.connect(postgres_server.dsn, dbname=name, application_name="the report") as other:
        other.execute("SELECT 1")
        assert found() == {"long-transaction": "warning"}
        assert "A transaction from the report has been open for" in texts()
        assert f"pg_terminate_backend({other.info.backend_pid})" in texts()


@pytest.mark.postgres
def test_dead_rows_name_the_holder_of_the_oldest_snapshot(postgres_server, monkeypatch):
    monkeypatch.setattr("django_belay.problems.rules.MAX_DEAD_ROWS", 0)
    monkeypatch.setattr("django_belay.problems.rules.MAX_DEAD_ROW_RATIO", 0)
    dsn = psycopg.conninfo.make_conninfo(postgres_server.dsn, dbname=connection.settings_dict["NAME"])
    with psycopg.connect(dsn, application_name="the report") as report:
        report.execute("SELECT txid_current()")
        with psycopg.connect(dsn, autocommit=True) as other:
            other.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('dead', 'q', now())")
            other.execute("DELETE FROM belay_jobs WHERE kind = 'dead'")
            other.execute("VACUUM (TRUNCATE false) belay_jobs")
        call_command("belay_stats", stdout=(out := StringIO()))
        holder = f"the report, process {report.info.backend_pid} ("
    assert f"Its holder is {holder}" in out.getvalue()
    assert f"oldest snapshot: {holder}" in out.getvalue()
    assert "VACUUM" not in out.getvalue()
    assert "If vacuum leaves too many, release the snapshot. Wait for its transaction" in out.getvalue()


def test_stats_command_reports_the_same_problems():
    def stats(*arguments):
        call_command("belay_stats", *arguments, stdout=(out := StringIO()))
        return out.getvalue()

    assert stats().startswith("No problems detected.\n")
    fail()
    assert stats().startswith(f"Warning: 1 {ECHO} job failed.\n")
    assert json.loads(stats("--format=json"))["problems"] == [find_problems()[0].as_dict()]
    assert json.loads(stats("--format=json", "--queue=mail"))["problems"] == []


@pytest.mark.parametrize("error", [OperationalError, InterfaceError])
def test_stats_command_reports_a_database_outage(monkeypatch, error):
    def refuse():
        raise error("connection refused")

    monkeypatch.setattr("django_belay.problems.metrics.count_retrying", refuse)
    with pytest.raises(CommandError, match=r"^The storage backend is unavailable: connection refused$"):
        call_command("belay_stats")
