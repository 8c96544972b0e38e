"""Assertions, inline mode, simulated time, schedules, the pytest plugin and the test case mixin."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest
from django.conf import settings
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.db.models.signals import post_migrate
from django.test import SimpleTestCase, TestCase

import django_belay.testing
from django_belay import Workflow, client, conf, schedules
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.jobs import job
from django_belay.registry import Chunk, Unique
from django_belay.signals import job_enqueued
from django_belay.testing import (
    BelayTestMixin,
    Crons,
    SimClock,
    _flush,
    assert_enqueued,
    assert_not_enqueued,
    drain,
    override_belay,
    run_inline,
    simulated_time,
)
from django_belay.testing._flush import TRUNCATE_SQL, flush_job_tables
from tests.app import jobs
from tests.prerequisites import ROOT

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)
PLUGIN = "django_belay.testing.plugin"

ran: list[Any] = []


@pytest.fixture(autouse=True)
def clear_runs() -> None:
    ran.clear()


@job(kind="tools.records")
def records(ctx, value: Any) -> None:
    ran.append(value)


@job(kind="tools.new_name", aliases=["tools.before"])
def renamed(ctx, count: int, queue: str = "q") -> None:
    pass


@dataclass
class Page:
    url: str
    depth: int = 1
    tags: list[str] = field(default_factory=list)


@job(kind="tools.fetch", queue="pages", chunk=Chunk())
def fetch(items: list[Page]) -> None:
    pass


@job(kind="tools.chain")
def chain(ctx, remaining: int) -> None:
    ran.append(("start", remaining))
    if remaining:
        chain.enqueue(remaining - 1)
    ran.append(("end", remaining))


@job(kind="tools.fails", max_attempts=2, backoff=[60])
def fails(ctx) -> None:
    raise ValueError("original error")


def test_enqueued_jobs_are_found_oldest_first() -> None:
    first, second = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    jobs.plain.enqueue(1)
    assert assert_enqueued(jobs.echo) == [first, second]
    assert assert_enqueued("belay_testapp.echo", value=2) == [second]


def test_assert_enqueued_includes_finished_jobs() -> None:
    jobs.echo.enqueue(1)
    drain()
    assert assert_enqueued(jobs.echo)[0].state == "succeeded"


def test_counts_are_exact() -> None:
    jobs.echo.enqueue(1)
    assert_enqueued(jobs.echo, count=1)
    assert_enqueued(jobs.plain, count=0)
    with pytest.raises(AssertionError, match=r"Expected 2 jobs matching belay_testapp\.echo\(\), found 1"):
        assert_enqueued(jobs.echo, count=2)


def test_queue_is_matched() -> None:
    jobs.send_receipt.enqueue(1)
    assert_enqueued(jobs.send_receipt, queue="mail")
    with pytest.raises(AssertionError, match="in queue 'default'"):
        assert_enqueued(jobs.send_receipt, queue="default")


def test_default_arguments_are_matched() -> None:
    jobs.send_receipt.enqueue(1)
    assert_enqueued(jobs.send_receipt, order_id=1, copy=False)
    with pytest.raises(AssertionError):
        assert_enqueued(jobs.send_receipt, copy=True)


def test_chunk_item_defaults_are_matched() -> None:
    fetch.enqueue(url="/a")
    assert_enqueued(fetch, url="/a", depth=1, tags=[])
    assert_not_enqueued(fetch, depth=2)


def test_arguments_are_matched_with_their_types() -> None:
    at = datetime(2030, 1, 1, tzinfo=UTC)
    jobs.typed.enqueue(at, Decimal("1.50"), uuid4(), timedelta(hours=1))
    assert_enqueued(jobs.typed, at=at, every=timedelta(hours=1), amount=mock.ANY)
    with pytest.raises(AssertionError):
        assert_enqueued(jobs.typed, at=at + timedelta(seconds=1))


def test_conflicting_argument_names_can_be_passed_as_dictionary() -> None:
    renamed.enqueue(count=3)
    assert_enqueued(renamed, {"count": 3, "queue": "q"}, count=1)
    assert_not_enqueued(renamed, {"count": 4})


def set_kind(handle: client.JobHandle, kind: str) -> None:
    """Change the stored kind, as if a different version of the code had enqueued the job."""
    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_jobs SET kind = %s WHERE id = %s", [kind, handle.id])


@pytest.mark.postgres
def test_aliases_are_matched() -> None:
    set_kind(renamed.enqueue(count=1), "tools.before")
    assert_enqueued(renamed, count=1)
    assert_enqueued("tools.before", count=1)


def test_encrypted_arguments_are_matched_and_not_shown() -> None:
    jobs.secret.enqueue("hush")
    assert_enqueued(jobs.secret, token="hush")
    with pytest.raises(AssertionError) as caught:
        assert_enqueued(jobs.echo)
    assert "secret(encrypted)" in str(caught.value)
    assert "hush" not in str(caught.value)


def test_foreign_kind_is_matched_by_json() -> None:
    client.enqueue_job("Elsewhere.Mailer", {"to": "a"})
    assert_enqueued("Elsewhere.Mailer", to="a")
    assert_not_enqueued("Elsewhere.Mailer", to="b")


def test_failure_message_lists_enqueued_jobs() -> None:
    jobs.echo.using(queue="mail").enqueue("hello")
    with pytest.raises(AssertionError) as caught:
        assert_enqueued(jobs.echo, value="bye")
    message = str(caught.value)
    assert "No enqueued job matches belay_testapp.echo(value='bye')" in message
    assert "belay_testapp.echo(value='hello') in queue 'mail', ready" in message


def test_failure_message_without_jobs() -> None:
    with pytest.raises(AssertionError, match="No jobs were enqueued"):
        assert_enqueued(jobs.echo)


def test_assert_not_enqueued() -> None:
    assert_not_enqueued()
    jobs.echo.enqueue(1)
    assert_not_enqueued(jobs.plain)
    with pytest.raises(AssertionError, match=r"Expected no jobs matching belay_testapp\.echo\(\), found 1"):
        assert_not_enqueued(jobs.echo)
    with pytest.raises(AssertionError, match="Expected no jobs, found 1"):
        assert_not_enqueued()


@pytest.mark.parametrize("job", [jobs.send_receipt, "belay_testapp.send_receipt", fetch])
def test_unknown_argument_is_rejected(job: object) -> None:
    with pytest.raises(InvalidInput, match="oder_id"):
        assert_not_enqueued(job, oder_id=1)


def test_invalid_job_is_rejected() -> None:
    with pytest.raises(TypeError, match="Expected a function decorated with @job"):
        assert_enqueued(7)


@pytest.mark.postgres
def test_job_with_invalid_input_does_not_match() -> None:
    set_kind(client.enqueue_job("tools.unknown", {"value": 1}), "tools.new_name")
    assert_not_enqueued(renamed, {"count": 1})


def test_inline_job_runs_on_enqueue() -> None:
    with run_inline():
        handle = records.enqueue((1, "a"))
        assert handle.result(timeout=0) is None
    assert ran == [[1, "a"]]  # JSON has no tuples
    records.enqueue(2)
    assert len(ran) == 1


def test_inline_job_enqueued_is_sent_before_run() -> None:
    received: list[str] = []

    def receiver(sender: str, **_: Any) -> None:
        received.append(f"{sender} before its run" if not ran else sender)

    job_enqueued.connect(receiver)
    try:
        with run_inline():
            records.enqueue(1)
    finally:
        job_enqueued.disconnect(receiver)
    assert received == ["tools.records before its run"]


def test_receiver_can_read_job_enqueued_in_transaction() -> None:
    """In tests, accessing the journal applies pending writes. Access from a receiver must not repeat them."""
    states = []

    def receiver(sender: str, job_ids: list[int], **_: Any) -> None:
        states.append([client.get(job_id).state for job_id in job_ids])

    job_enqueued.connect(receiver)
    try:
        with transaction.atomic():
            records.enqueue(1)
        assert len(client.list_jobs()) == 1
    finally:
        job_enqueued.disconnect(receiver)
    assert states == [["ready"]]


def test_inline_inputs_are_checked_as_in_production() -> None:
    with run_inline(), pytest.raises(InvalidInput):
        records.enqueue(object())


def test_inline_nested_job_runs_after_outer_job() -> None:
    with run_inline():
        chain.enqueue(1)
    assert ran == [("start", 1), ("end", 1), ("start", 0), ("end", 0)]


def test_inline_failures_are_raised() -> None:
    with run_inline(), pytest.raises(ValueError, match="original error"):
        fails.enqueue()


@pytest.mark.parametrize(
    "enqueue", [chain.enqueue, lambda remaining: chain.enqueue_many([{"remaining": remaining}])]
)
def test_inline_job_runs_in_enqueueing_transaction(enqueue: Any) -> None:
    with run_inline(), transaction.atomic():
        enqueue(1)
        assert ran == [("start", 1), ("end", 1), ("start", 0), ("end", 0)]
        with pytest.raises(ValueError, match="original error"):
            fails.enqueue()


def test_inline_without_raise_failures_schedules_retry() -> None:
    with run_inline(raise_failures=False):
        handle = fails.enqueue()
    assert handle.refresh().state == "ready"
    assert len(handle.job.errors) == 1


def test_inline_scheduled_job_does_not_run() -> None:
    with run_inline():
        handle = records.using(run_after=timedelta(hours=1)).enqueue(1)
    assert handle.refresh().state == "ready"


def test_inline_bulk_and_workflows_run() -> None:
    with run_inline():
        records.enqueue_many([{"value": 1}, {"value": 2}])
        workflow = Workflow()
        workflow.add("a", records, 3)
        workflow.add("b", records, 4, deps=["a"])
        workflow.enqueue()
    assert ran == [1, 2, 3, 4]


@pytest.mark.postgres
@committed
def test_inline_keeps_connection_and_transaction_open() -> None:
    with run_inline(), transaction.atomic():
        before = connection.connection
        Group.objects.create(name="from the caller")
        records.enqueue(1)
        assert connection.connection is before
        assert not before.closed
        transaction.set_rollback(True)
    assert ran == [1]
    assert not Group.objects.exists()
    assert_not_enqueued()


def test_client_and_engine_use_simulated_time() -> None:
    start = datetime(2031, 2, 3, 4, 5, tzinfo=UTC)
    with simulated_time(start) as clock:
        handle = jobs.echo.enqueue(1)
        clock.advance(7)
        drain()
        row = handle.refresh().job
    assert (row.inserted_at, row.started_at) == (start, start + timedelta(seconds=7))


def test_simulated_time_starts_at_real_time_and_is_restored() -> None:
    before = conf.clock().now()
    with simulated_time() as clock:
        assert timedelta(0) <= clock.now() - before < timedelta(minutes=1)
        assert conf.clock() is clock
    assert conf.clock() is not clock
    assert "CLOCK" not in settings.BELAY


def test_innermost_clock_takes_precedence() -> None:
    with simulated_time() as outer:
        with simulated_time() as inner:
            assert conf.clock() is inner
        assert conf.clock() is outer


def test_override_belay_keeps_simulated_clock(belay_clock: SimClock) -> None:
    with override_belay(MAX_ATTEMPTS=3):
        assert conf.clock() is belay_clock
        assert jobs.echo.enqueue(1).job.max_attempts == 3
    assert jobs.echo.enqueue(1).job.max_attempts == 20


def test_simulated_clock_outside_its_block_is_rejected() -> None:
    outside = override_belay(CLOCK="django_belay.testing._time.current_clock")
    with outside, pytest.raises(ConfigurationError, match="simulated_time"):
        conf.clock()


def test_unique_window_follows_the_clock(belay_clock: SimClock) -> None:
    belay_clock.set(datetime(2031, 1, 1, tzinfo=UTC))
    once = jobs.echo.using(unique=Unique("k", within=timedelta(minutes=1)))
    first = once.enqueue(1)
    assert once.enqueue(1).id == first.id
    belay_clock.advance(60)
    assert once.enqueue(1).id != first.id


@override_belay(MAX_ATTEMPTS=4)
class OverrideBelayTests(SimpleTestCase):
    def test_class_decorator(self) -> None:
        assert conf.get().max_attempts == 4
        assert "default" in conf.get().queues


@override_belay(MAX_ATTEMPTS=4)
def test_override_belay_as_function_decorator() -> None:
    assert conf.get().max_attempts == 4
    assert settings.BELAY["QUEUES"]["mail"] == 5


def test_settings_schedules_follow_the_clock(belay_clock: SimClock) -> None:
    belay_clock.set(datetime(2031, 1, 1, 7, 59, tzinfo=UTC))
    with override_belay(
        CRONS={"digest": {"expression": "0 8 * * *", "kind": "tools.records", "input": {"value": 8}}}
    ):
        crons = Crons()
        assert crons.fire() == []
        belay_clock.advance(60)
        [handle] = crons.fire()
        assert crons.fire() == []
        assert [handle] == assert_enqueued(records, value=8)
        drain()
        assert ran == [8]


def test_stored_schedules_are_fired(belay_crons: Crons, belay_clock: SimClock) -> None:
    schedules.put("often", "* * * * *", records, {"value": 1})
    belay_clock.advance(60)
    assert len(belay_crons.fire()) == 1


def test_crons_ignores_slots_before_its_creation(belay_clock: SimClock) -> None:
    schedules.put("often", "* * * * *", records, {"value": 1})
    belay_clock.advance(600)
    assert Crons().fire() == []
    assert len(drain()) == 0


def test_plugin_fixtures(
    belay_drain: Any, belay_clock: SimClock, belay_assert_enqueued: Any, belay_assert_not_enqueued: Any
) -> None:
    belay_assert_not_enqueued()
    records.enqueue(1)
    belay_assert_enqueued(records, count=1)
    assert len(belay_drain()) == 1


def test_inline_fixture(belay_inline: None) -> None:
    records.enqueue(1)
    assert ran == [1]


def test_plugin_loads_without_django_settings(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text("def test_it(): pass")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        PLUGIN,
        "-p",
        "no:django",
        "-p",
        "no:cacheprovider",
    ]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    process = subprocess.run(
        [*command, "--fixtures", "test_it.py"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    for name in ("belay_drain", "belay_clock", "belay_inline", "belay_crons", "belay_assert_enqueued"):
        assert name in process.stdout


def test_public_names_are_importable() -> None:
    for name in django_belay.testing.__all__:
        assert getattr(django_belay.testing, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'fake'"):
        django_belay.testing.fake  # noqa: B018


@pytest.mark.postgres
@committed
def test_flush_job_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    # Disconnect the receiver that the pytest plugin has installed for this test.
    monkeypatch.setattr(post_migrate, "receivers", [])
    monkeypatch.setattr(post_migrate, "sender_receivers_cache", {})

    def flush() -> int:
        records.enqueue(1)
        call_command("flush", interactive=False, verbosity=0)
        return len(client.list_jobs())

    assert flush() == 1
    with flush_job_tables():
        call_command("migrate", verbosity=0)
        assert len(client.list_jobs()) == 1
        assert flush() == 0
    assert flush() == 1
    with connection.cursor() as cursor:
        cursor.execute(
            r"SELECT relname FROM pg_class WHERE relkind = 'r' AND pg_table_is_visible(oid)"
            r" AND relname ~ '^belay_' AND relname !~ '_meta$|^belay_testapp_'"
        )
        assert {name for (name,) in cursor.fetchall()} == set(re.findall(r"belay_\w+", TRUNCATE_SQL))


@pytest.mark.postgres
@committed
def test_flush_times_out_if_blocked_by_open_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_flush, "TRUNCATE_SQL", TRUNCATE_SQL.replace("20s", "200ms"))
    blocker = connections.create_connection("default")
    try:
        blocker.set_autocommit(False)
        with blocker.cursor() as cursor:
            cursor.execute("SELECT * FROM belay_jobs")
        with pytest.raises(OperationalError, match="lock timeout"):
            call_command("flush", interactive=False, verbosity=0)
    finally:
        blocker.close()
    with connection.cursor() as cursor:
        cursor.execute("SHOW lock_timeout")
        assert cursor.fetchone() == ("0",)


class MixinTests(BelayTestMixin, TestCase):
    def test_methods(self) -> None:
        clock = self.stop_clock()
        self.assertNotEnqueued()
        records.using(run_after=timedelta(hours=1)).enqueue(1)
        self.assertEnqueued(records, value=1)
        assert len(self.drain()) == 0
        clock.advance(3600)
        assert len(self.drain("default", raise_failures=True)) == 1
        assert self.watch_crons().fire() == []
        self.run_inline()
        records.enqueue(2)
        assert ran == [1, 2]

    def test_state_does_not_leak_between_tests(self) -> None:
        assert "CLOCK" not in settings.BELAY
        records.enqueue(1)
        assert ran == []
