"""Schedules and queues in a database that also holds rows in the form that the Elixir SDK writes."""

from __future__ import annotations

import json
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import Client

from django_belay import client, queues, schedules
from django_belay._api.elixir import find_elixir_queues
from django_belay.admin.urls import page_url
from django_belay.contract.encryption import is_encrypted
from django_belay.exceptions import InvalidCron
from django_belay.models import Cron, Job, Queue
from django_belay.problems import find_problems
from django_belay.testing import override_belay
from django_belay.testing.clock import SimClock
from tests.admin.helpers import page_text
from tests.app import jobs
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]


def execute(statement: str, *params: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement, params)


def put_elixir_cron(kind: str = "MyApp.Mailer", expression: str = "* * * * *", **opts: Any) -> None:
    execute(
        "INSERT INTO belay_crons (name, expression, worker, input, opts, updated_at)"
        " VALUES ('theirs', %s, %s, %s, %s, '2020-01-01')",
        expression, kind, '{"token": "t0ken"}', json.dumps(opts),
    )  # fmt: skip


def run_scheduler(clock: SimClock) -> None:
    scheduler = schedules.make_scheduler(storage())
    for _ in range(3):
        scheduler.tick()
        clock.advance(60)


def command(*args: str) -> str:
    out = StringIO()
    call_command(*args, stdout=out, stderr=out)
    return out.getvalue()


def alerts() -> list[str]:
    return [problem.text for problem in find_problems()]


def test_scheduler_leaves_an_elixir_schedule(belay_clock: SimClock, caplog: pytest.LogCaptureFixture) -> None:
    put_elixir_cron()
    with caplog.at_level("INFO", "django_belay"):
        run_scheduler(belay_clock)
    assert (Job.objects.count(), storage().last_cron_slots(["theirs"])) == (0, {})
    [message] = caplog.messages
    assert message.startswith("Skipping schedule 'theirs'")


UNIQUE = {"key": "digest", "within": 86_400}


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 3, "unique": {"$kw": UNIQUE}},
        {"priority": 3, "unique": {"$kw": list(UNIQUE.items())}},
        {"$kw": {"priority": 3, "unique": {"$kw": UNIQUE}}},
        {"$kw": [["priority", 3], ["unique", {"$kw": list(UNIQUE.items())}]]},
    ],
)
def test_elixir_schedule_with_keyword_lists_fires_a_python_kind(
    belay_clock: SimClock, options: dict[str, Any]
) -> None:
    put_elixir_cron(jobs.echo.kind, **options)
    execute("UPDATE belay_crons SET input = %s", '{"value": 1}')
    stored, schedule = Cron.objects.get().opts, schedules.get("theirs")
    assert (schedule.problem, schedule.options) == (None, {"priority": 3, "unique": UNIQUE})
    schedules.pause("theirs")
    schedules.resume("theirs")
    run_scheduler(belay_clock)
    assert list(Job.objects.values_list("priority", "unique_mode")) == [(3, "window")]
    assert Cron.objects.get().opts == stored  # Elixir still reads it.


@pytest.mark.parametrize("value", [7, "text", [1], None])
def test_malformed_keyword_list_is_a_problem(value: object) -> None:
    put_elixir_cron(jobs.echo.kind, unique={"$kw": value})
    assert "unique option takes 'key'" in str(schedules.get("theirs").problem)


def test_controls_do_not_take_over_an_elixir_schedule(belay_clock: SimClock) -> None:
    put_elixir_cron(schedule_in=5)
    assert schedules.pause("theirs").paused
    assert schedules.resume("theirs").is_external
    with pytest.raises(InvalidCron, match="another SDK"):
        schedules.run_now("theirs")
    with pytest.raises(InvalidCron, match="another SDK"):
        schedules.put("theirs", "@daily", jobs.echo, {"value": 1}, timezone="UTC")
    with pytest.raises(CommandError, match="another SDK"):
        command("belay_cron", "run", "theirs", "--dry-run")
    run_scheduler(belay_clock)
    assert (Job.objects.count(), Cron.objects.get().opts) == (0, {"schedule_in": 5})
    schedules.delete("theirs")
    assert not schedules.put("theirs", "@daily", jobs.echo, {"value": 1}, timezone="UTC").is_external


@pytest.mark.parametrize("expression", ["* * * * *", "5/15 * * * *"])
def test_elixir_schedule_is_not_shown_as_broken(admin_client: Client, expression: str) -> None:
    put_elixir_cron(expression=expression, schedule_in=5)
    assert schedules.get("theirs").problem is None
    assert alerts() == []
    assert "another SDK" in command("belay_cron", "list")
    page = admin_client.get(page_url("cron_change", "theirs"))
    assert "Another SDK created this schedule" in page_text(page)
    assert page.context["form"] is None
    assert [label for label, _ in page.context["action_buttons"]] == ["Pause", "Delete"]


@pytest.mark.parametrize(
    ("unique", "mode"),
    [
        ("k", "incomplete"),
        ({"key": "k", "scope": None}, "incomplete"),
        ({"key": "k", "scope": "always"}, "always"),
        ({"key": "k", "within": 10**8}, "window"),
    ],
)
def test_elixir_schedule_of_a_registered_kind_honours_unique(
    belay_clock: SimClock, unique: Any, mode: str
) -> None:
    put_elixir_cron(jobs.secret.kind, unique=unique)
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        run_scheduler(belay_clock)
    job = Job.objects.get()
    assert job.unique_mode == mode
    assert is_encrypted(job.input)


def test_schedule_survives_elixir_pruning_its_signal(belay_clock: SimClock) -> None:
    entry = {"expression": "* * * * *", "kind": jobs.echo.kind, "input": {"value": 1}}
    with override_belay(CRONS={"ours": entry}):
        scheduler = schedules.make_scheduler(storage())
        scheduler.tick()
        belay_clock.advance(60)
        execute("DELETE FROM belay_signals WHERE inserted_at < %s", belay_clock.now() - timedelta(seconds=1))
        assert not storage().list_signals("$cron")
        assert len(scheduler.fire_due()) == 1
    assert storage().list_signals("$cron")


@pytest.mark.parametrize("state", ["ready", "running", "succeeded"])
def test_elixir_queues_are_found(state: str) -> None:
    for queue, kind in [("a", "MyApp.Mailer"), ("b", "shop.Removed"), ("c", "A"), ("c", "MyApp.Jobs.Sync")]:
        client.enqueue_job(kind, queue=queue)
    execute("UPDATE belay_jobs SET state = %s", state)
    assert find_elixir_queues() == {"a", "c"}


@pytest.mark.parametrize(("kind", "warns"), [("MyApp.Mailer", True), ("shop.removed", False)])
def test_queue_override_warns_only_beside_elixir(
    admin_client: Client, caplog: pytest.LogCaptureFixture, kind: str, warns: bool
) -> None:
    client.enqueue_job(kind, queue="theirs")
    texts = [
        page_text(admin_client.get(page_url("queue_change", "default"))),
        command("belay_queue", "put", "default", "--limit=2", "--dry-run"),
        command("belay_queue", "put", "default", "--limit=2"),
        command("belay_queue", "pause", "theirs"),
    ]
    queues.put("default")
    assert ["Elixir node" in text for text in (*texts, caplog.text, str(alerts()))] == [warns] * 6


def test_pausing_does_not_expose_a_queue_to_elixir() -> None:
    client.enqueue_job("MyApp.Mailer", queue="theirs")
    queues.pause("default")
    queues.pause("default", node="web-1")
    assert not Queue.objects.exists()
    assert alerts() == []


def test_overview_reports_a_queue_that_both_sdks_use() -> None:
    client.enqueue_job("MyApp.Mailer")
    assert any("Queue default contains Elixir jobs" in text for text in alerts())
