"""Schedules: the API, the ``CRONS`` setting, ``belay_cron`` and the jobs that schedules enqueue."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_belay import Unique, client, schedules
from django_belay.checks import check_belay
from django_belay.contract.encryption import decrypt, is_encrypted
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.db import storage_for_client
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.exceptions import InvalidCron, InvalidInput, PayloadTooLarge, UnknownKind
from django_belay.records.retention import RetentionPolicy
from django_belay.registry import registry
from django_belay.storage.base import Ack, CronRow
from django_belay.testing import override_belay
from django_belay.testing.clock import SimClock
from tests.app import jobs
from tests.integration import manual_worker

pytestmark = pytest.mark.django_db

START = datetime(2030, 1, 1, 12, 0, 20, tzinfo=UTC)
CLOCK = SimClock(START)
KEY, NEW_KEY = b"k" * 32, b"n" * 32
ECHO = "belay_testapp.echo"


def get_clock() -> SimClock:
    return CLOCK


def settings_with(**changes: Any) -> override_belay:
    kwargs = {"CLOCK": f"{__name__}.get_clock", "ENCRYPTION_KEYS": [KEY], "CRONS": {}, **changes}
    return override_belay(**kwargs)


@pytest.fixture(autouse=True)
def clock(settings: Any) -> Iterator[SimClock]:
    settings.TIME_ZONE = "UTC"
    CLOCK.set(START)
    with settings_with():
        yield CLOCK


def minute(hour: int, minute: int, day: int = 1) -> datetime:
    return datetime(2030, 1, day, hour, minute, tzinfo=UTC)


def start_scheduler() -> Scheduler:
    """Return a scheduler that has completed its first iteration."""
    scheduler = schedules.make_scheduler(storage_for_client().storage)
    scheduler.fire_due()
    return scheduler


def fire_next(scheduler: Scheduler, clock: SimClock) -> list[Job]:
    clock.advance(60)
    return [client.get_row(fired.inserted.job_id) for fired in scheduler.fire_due()]


def rows() -> list[CronRow]:
    return storage_for_client().storage.list_crons()


def execute(statement: str, *params: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement, params)


def test_job_combines_kind_and_schedule_options(clock: SimClock) -> None:
    schedules.put("receipts", "* * * * *", jobs.send_receipt, {"order_id": 7}, priority=-2)
    [job] = fire_next(start_scheduler(), clock)
    assert (job.kind, job.input, job.cron_name, job.cron_slot) == (
        "belay_testapp.send_receipt", {"order_id": 7}, "receipts", minute(12, 1),
    )  # fmt: skip
    assert (job.queue, job.max_attempts, job.priority) == ("mail", 5, -2)


def test_settings_schedule_fires(clock: SimClock) -> None:
    entry = {"expression": "* * * * *", "kind": ECHO, "input": {"value": 1}, "options": {"queue": "night"}}
    with settings_with(CRONS={"echo": entry, "off": {**entry, "paused": True}}):
        [job] = fire_next(start_scheduler(), clock)
    assert (job.cron_name, job.input, job.queue) == ("echo", {"value": 1}, "night")


def test_typed_input_is_stored_as_json() -> None:
    values = {"at": START, "amount": Decimal("1.50"), "reference": UUID(int=7), "every": timedelta(minutes=1)}
    by_job = schedules.put("typed", "@daily", jobs.typed, values)
    assert isinstance(by_job.input["at"], str)
    assert jobs.typed.definition.codec.decode(by_job.input) == values
    assert schedules.put("same", "@daily", jobs.typed.kind, by_job.input).input == by_job.input


def test_input_is_encrypted_in_schedule_and_job(clock: SimClock) -> None:
    schedule = schedules.put("secret", "* * * * *", jobs.secret, {"token": "t0ken"})
    [row] = rows()
    assert is_encrypted(row.input)
    assert "t0ken" not in repr(schedule)
    [job] = fire_next(start_scheduler(), clock)
    assert json.loads(decrypt(job.input, [KEY])) == {"token": "t0ken"}
    with settings_with(ENCRYPTION_KEYS=[NEW_KEY, KEY]):
        assert fire_next(start_scheduler(), clock)[0].input == row.input


def test_settings_schedule_input_is_encrypted(clock: SimClock) -> None:
    entry = {"expression": "* * * * *", "kind": "belay_testapp.secret", "input": {"token": "t0ken"}}
    with settings_with(CRONS={"secret": entry}):
        [job] = fire_next(start_scheduler(), clock)
        assert json.loads(decrypt(job.input, [KEY])) == {"token": "t0ken"}
        assert "t0ken" not in repr(schedules.list())
        schedules.pause("secret")
    assert is_encrypted(rows()[0].input)


def test_unique_key_prevents_overlapping_runs(clock: SimClock) -> None:
    schedules.put("once", "* * * * *", jobs.once, {"order_id": 3})
    scheduler = start_scheduler()
    [first] = fire_next(scheduler, clock)
    assert first.unique_key == "receipt:3"
    [second] = fire_next(scheduler, clock)
    assert second.id == first.id
    [running] = manual_worker.claim(now=clock.now())
    assert [(job.id, job.state) for job in fire_next(scheduler, clock)] == [(first.id, "running")]
    storage_for_client().storage.ack(Ack(lease=Lease.from_job(running), outcome=Succeeded()), now=clock.now())
    assert scheduler.fire_due() == []
    [after] = fire_next(scheduler, clock)
    assert after.id != first.id


@pytest.mark.parametrize("encrypted", [False, True])
def test_unique_callable_receives_typed_arguments(
    clock: SimClock, monkeypatch: pytest.MonkeyPatch, encrypted: bool
) -> None:
    unique = Unique(lambda at, **_: f"year:{at.year}")
    definition = jobs.typed.definition
    options = replace(definition.options, unique=unique, encrypted=encrypted)
    monkeypatch.setitem(registry._by_kind, definition.kind, replace(definition, options=options))
    values = {"at": START, "amount": Decimal(1), "reference": UUID(int=7), "every": timedelta(minutes=1)}
    schedules.put("typed", "* * * * *", jobs.typed, values)
    assert is_encrypted(rows()[0].input) is encrypted
    [job] = fire_next(start_scheduler(), clock)
    assert job.unique_key == "year:2030"


@pytest.mark.postgres
def test_unknown_kind_in_a_row_with_our_marker_fires(clock: SimClock) -> None:
    """Every release has written both rows, even without a time zone or catch-up policy."""
    execute("INSERT INTO belay_crons (name, expression, worker) VALUES ('ours', '* * * * *', 'MyApp.Mailer')")
    execute("INSERT INTO belay_x_crons (name) VALUES ('ours')")
    assert [job.kind for job in fire_next(start_scheduler(), clock)] == ["MyApp.Mailer"]


def test_foreign_kind_in_settings_fires_before_and_after_a_pause(clock: SimClock) -> None:
    options = {"queue": "mailers", "priority": None}
    with settings_with(
        CRONS={"ours": {"expression": "* * * * *", "kind": "MyApp.Mailer", "options": options}}
    ):
        scheduler = start_scheduler()
        fired = fire_next(scheduler, clock)
        schedules.pause("ours")
        assert rows()[0].opts.keys() == {"queue", "meta"}
        schedules.resume("ours")
        fired += fire_next(scheduler, clock)
        fired.append(client.get_row(schedules.run_now("ours").id))
    assert [(job.kind, job.queue) for job in fired] == [("MyApp.Mailer", "mailers")] * 3


@pytest.mark.parametrize(
    ("unique", "stored", "mode"),
    [
        ("k", "k", "incomplete"),
        (Unique("k"), "k", "incomplete"),
        (Unique("k", scope="always"), {"key": "k", "scope": "always"}, "always"),
        (Unique("k", within=timedelta(hours=1)), {"key": "k", "within": 3600}, "window"),
    ],
)
def test_unique_option(clock: SimClock, unique: Any, stored: Any, mode: str) -> None:
    entry = {"expression": "* * * * *", "kind": ECHO, "input": {"value": 1}, "options": {"unique": unique}}
    with settings_with(CRONS={"static": entry}):
        schedules.put("stored", "* * * * *", ECHO, {"value": 1}, unique=unique)
        assert [schedule.options for schedule in schedules.list()] == [{"unique": stored}] * 2
        first, second = fire_next(start_scheduler(), clock)
    assert (second.id, second.unique_mode) == (first.id, mode)


@pytest.mark.parametrize(
    "unique", ["", 5, str, Unique(str), {"key": "k", "ttl": 1}, {"key": "k", "within": 0}]
)
def test_invalid_unique_option_is_rejected(unique: Any) -> None:
    with pytest.raises(InvalidCron, match="unique"):
        schedules.put("echo", "@daily", ECHO, {"value": 1}, unique=unique)


def test_foreign_kind_accepts_only_a_plain_unique_key() -> None:
    entry = {
        "expression": "@daily",
        "kind": "MyApp.Mailer",
        "options": {"unique": Unique("k", scope="always")},
    }
    with settings_with(CRONS={"ours": entry}), pytest.raises(InvalidCron, match="only a string"):
        schedules.pause("ours")
    assert rows() == []


def test_command_sets_unique_key() -> None:
    call_command("belay_cron", "put", "echo", "@daily", ECHO, '--input={"value": 1}', "--unique=k")
    assert rows()[0].opts == {"unique": "k"}


@pytest.mark.first_case
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("column", "value", "message"),
    [
        ("opts", '{"timeout": 5}', "does not accept the option 'timeout'"),
        ("opts", '{"queue": ""}', "queue"),
        ("opts", '{"priority": 1e40}', "priority"),
        ("opts", '{"max_attempts": -1}', "max_attempts"),
        ("opts", "[]", "options must be a JSON object, got list"),
        ("input", "5", "input must be a JSON object, got int"),
        ("input", '{"other": 1}', "other"),
        ("input", '{"value": 1e9999}', "input must be a JSON object, got Opaque"),
        ("worker", "", "kind"),
        ("expression", "whenever", "cron expression 'whenever'"),
    ],
)
def test_invalid_schedule_is_reported_and_others_fire(
    clock: SimClock, caplog: pytest.LogCaptureFixture, column: str, value: str, message: str
) -> None:
    for name in ("a", "broken", "c"):
        schedules.put(name, "* * * * *", ECHO, {"value": 1})
    cast = "::jsonb" if column in ("opts", "input") else ""
    execute(f"UPDATE belay_crons SET {column} = %s{cast} WHERE name = 'broken'", value)
    scheduler = start_scheduler()
    fired = fire_next(scheduler, clock) + fire_next(scheduler, clock)
    assert [job.cron_name for job in fired] == ["a", "c", "a", "c"]
    [record] = caplog.records
    assert message in record.getMessage()
    by_name = {schedule.name: schedule for schedule in schedules.list()}
    assert message in (by_name["broken"].problem or "")
    assert by_name["broken"].next_run is None
    assert by_name["c"].problem is None


def test_list_reports_error_in_unique_callable(monkeypatch: pytest.MonkeyPatch) -> None:
    schedules.put("once", "@daily", jobs.once, {"order_id": 3})
    schedules.put("echo", "@daily", ECHO, {"value": 1})

    def fail(order_id: int, **_: Any) -> str:
        raise KeyError("gone")

    definition = replace(jobs.once.definition, options=replace(jobs.once.options, unique=Unique(fail)))
    monkeypatch.setitem(registry._by_kind, definition.kind, definition)
    assert [(schedule.name, schedule.problem) for schedule in schedules.list()] == [
        ("echo", None),
        ("once", "KeyError: 'gone'"),
    ]


def test_put_returns_stored_schedule(clock: SimClock) -> None:
    schedule = schedules.put(
        "digest", "0 8 * * 1-5", ECHO, {"value": 1}, timezone="Europe/Berlin", catch_up="none", queue="mail"
    )
    assert schedule == schedules.get("digest")
    assert (schedule.timezone, schedule.catch_up, schedule.origin) == ("Europe/Berlin", "none", "row")
    assert (schedule.next_run, schedule.last_slot, schedule.paused) == (minute(7, 0, day=2), None, False)
    assert (schedule.options, schedule.input, schedule.problem) == ({"queue": "mail"}, {"value": 1}, None)
    [row] = rows()
    assert (row.timezone, row.catch_up, row.updated_at) == ("Europe/Berlin", "none", START)


@pytest.mark.postgres
def test_belay_crons_contains_only_contract_options() -> None:
    schedules.put("digest", "@daily", ECHO, {"value": 1}, timezone="Europe/Berlin", catch_up="all", queue="q")
    with connection.cursor() as cursor:
        cursor.execute("SELECT expression, worker, input, opts::text, paused FROM belay_crons")
        assert cursor.fetchall() == [("@daily", ECHO, '{"value": 1}', '{"queue": "q"}', False)]


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ({"expression": "* * * * * *"}, InvalidCron, "expected 5 fields, got 6"),
        ({"expression": "@reboot"}, InvalidCron, "unknown alias"),
        ({"name": ""}, InvalidCron, "Schedule name must be .* got ''"),
        ({"name": "a\0b"}, InvalidCron, "control characters"),
        ({"name": "x" * 256}, InvalidCron, "255 characters"),
        ({"kind": "belay_testapp.eco"}, UnknownKind, "Did you mean 'belay_testapp.echo'"),
        ({"kind": "MyApp.Mailer"}, UnknownKind, "Unknown job kind"),
        ({"kind": print}, InvalidCron, "must be a job function or a string"),
        ({"kind": jobs.echo.using(queue="x")}, InvalidCron, "Pass the options to the schedule"),
        ({"input": {}}, InvalidInput, "value"),
        ({"input": {"value": 1, "more": 2}}, InvalidInput, "more"),
        ({"input": {"value": "\0"}}, InvalidInput, "value"),
        ({"input": [1]}, InvalidInput, "dictionary of job arguments"),
        ({"input": {"value": "x" * 300_000}}, PayloadTooLarge, "MAX_INPUT_BYTES"),
        ({"timezone": "Mars/Olympus"}, InvalidCron, "Mars/Olympus"),
        ({"catch_up": "some"}, InvalidCron, "'latest', 'all', 'none'"),
        ({"priority": "high"}, InvalidCron, "priority"),
        ({"queue": ""}, InvalidCron, "queue"),
        ({"budget": "x"}, InvalidCron, "does not accept the option 'budget'"),
        ({"run_after": timedelta(1)}, InvalidCron, "does not accept the option 'run_after'"),
        ({"colour": "red"}, InvalidCron, "does not accept the option 'colour'"),
        ({"partition_key": str}, InvalidCron, "partition_key"),
        ({"meta": {"at": object()}}, InvalidCron, "meta"),
    ],
)
@pytest.mark.parametrize("operation", [schedules.put, schedules.check])
def test_invalid_schedule_is_rejected(
    operation: Any, change: dict[str, Any], error: type[Exception], message: str
) -> None:
    kwargs = {"name": "digest", "expression": "@daily", "kind": ECHO, "input": {"value": 1}, **change}
    with pytest.raises(error, match=message):
        operation(**kwargs)
    assert rows() == []


@pytest.mark.postgres
def test_put_joins_transaction() -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        schedules.put("digest", "@daily", ECHO, {"value": 1})
        1 / 0  # noqa: B018
    assert rows() == []


def test_unchanged_put_does_not_write(clock: SimClock) -> None:
    for _ in range(2):
        schedules.put("digest", "@daily", ECHO, {"value": 1}, queue="mail")
        clock.advance(60)
    assert rows()[0].updated_at == START
    schedules.put("digest", "@daily", ECHO, {"value": 2}, queue="mail")
    assert rows()[0].updated_at == START + timedelta(seconds=120)


def test_unchanged_put_does_not_skip_due_run(clock: SimClock) -> None:
    """Re-encrypting an input or converting its tuples to JSON lists does not count as a change."""

    def deploy() -> None:
        schedules.put("secret", "* * * * *", jobs.secret, {"token": "t0ken"})
        schedules.put("pair", "* * * * *", ECHO, {"value": (1, 2)}, meta={"for": ("ops",)})

    deploy()
    scheduler = start_scheduler()
    clock.advance(45)  # A run is now due, but has not been fired.
    deploy()
    assert sorted(fired.name for fired in scheduler.fire_due()) == ["pair", "secret"]


def fire_after_restart() -> list[datetime]:
    return [fired.slot for fired in schedules.make_scheduler(storage_for_client().storage).fire_due()]


@pytest.mark.first_case
@pytest.mark.parametrize("origin", ["new row", "row", "settings"])
@pytest.mark.parametrize(
    ("edit", "slots"),
    [
        ({"input": {"value": 2}}, 1),
        ({"timezone": "UTC"}, 1),
        ({"catch_up": "latest", "queue": "mail"}, 1),
        ({"expression": "0,30 * * * *"}, 0),
        ({"timezone": "Asia/Kolkata"}, 0),
    ],
)
def test_put_during_downtime_skips_missed_run_only_if_the_times_change(
    clock: SimClock, origin: str, edit: dict[str, Any], slots: int
) -> None:
    schedule = {"expression": "0 * * * *", "kind": ECHO, "input": {"value": 1}}
    with settings_with(CRONS={"digest": schedule} if origin == "settings" else {}):
        if origin != "settings":
            schedules.put("digest", **schedule)
        if origin != "new row":
            start_scheduler()
            clock.set(minute(13, 0))
            assert fire_after_restart() == [minute(13, 0)]
        clock.set(minute(14, 40))
        schedules.put("digest", **schedule | edit)
        assert fire_after_restart() == [minute(14, 0)] * slots


def test_put_does_not_bring_back_run_of_a_pause(clock: SimClock) -> None:
    schedules.put("digest", "@hourly", ECHO, {"value": 1}, paused=True)
    clock.set(minute(13, 10))
    schedules.resume("digest")
    clock.advance(60)
    assert schedules.put("digest", "@hourly", ECHO, {"value": 2}).updated_at == clock.now()
    assert fire_after_restart() == []


def test_put_reencrypts_after_key_rotation() -> None:
    schedules.put("secret", "@daily", jobs.secret, {"token": "t0ken"})
    with settings_with(ENCRYPTION_KEYS=[NEW_KEY, KEY]):
        schedules.put("secret", "@daily", jobs.secret, {"token": "t0ken"})
    assert json.loads(decrypt(rows()[0].input, [NEW_KEY])) == {"token": "t0ken"}


def test_put_keeps_pause_by_default(clock: SimClock) -> None:
    schedules.put("digest", "@daily", ECHO, {"value": 1})
    schedules.pause("digest")
    assert schedules.put("digest", "@hourly", ECHO, {"value": 1}).paused
    assert not schedules.put("digest", "@hourly", ECHO, {"value": 1}, paused=False).paused


def test_check_writes_nothing() -> None:
    schedule = schedules.check("digest", "@daily", ECHO, {"value": 1})
    assert (schedule.origin, schedule.next_run) == ("row", minute(0, 0, day=2))
    assert rows() == []


def test_runs_missed_while_paused_are_skipped(clock: SimClock) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1}, catch_up="all")
    scheduler = start_scheduler()
    fire_next(scheduler, clock)
    assert schedules.pause("echo").next_run is None
    assert fire_next(scheduler, clock) == fire_next(scheduler, clock) == []
    assert schedules.resume("echo").next_run == minute(12, 4)
    assert start_scheduler().fire_due() == []
    assert [job.cron_slot for job in fire_next(scheduler, clock)] == [minute(12, 4)]


def test_pausing_twice_changes_nothing(clock: SimClock) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1})
    schedules.pause("echo")
    clock.advance(60)
    schedules.pause("echo")
    assert rows()[0].updated_at == START


ENTRY = {"expression": "* * * * *", "kind": ECHO, "input": {"value": 1}, "catch_up": "all"}


def test_paused_and_resumed_entry_follows_the_settings(clock: SimClock) -> None:
    with settings_with(CRONS={"echo": ENTRY}):
        scheduler = start_scheduler()
        before = schedules.get("echo")
        assert schedules.pause("echo") == replace(before, paused=True, next_run=None, updated_at=START)
        assert fire_next(scheduler, clock) == []
    with settings_with(CRONS={"echo": {**ENTRY, "input": {"value": 2}}}):
        scheduler = start_scheduler()
        assert fire_next(scheduler, clock) == []
        assert client.get_row(schedules.run_now("echo").id).input == {"value": 2}
        schedules.resume("echo")
        assert [(job.input, job.meta) for job in fire_next(scheduler, clock)] == [({"value": 2}, {})]
    assert fire_next(start_scheduler(), clock) == rows() == []


def test_entry_paused_while_no_worker_ran_does_not_catch_up(clock: SimClock) -> None:
    with settings_with(CRONS={"echo": ENTRY}):
        fire_next(start_scheduler(), clock)
        schedules.pause("echo")
        clock.advance(600)
        schedules.resume("echo")
        start_scheduler()
        assert schedules.get("echo").last_slot == minute(12, 1)


@pytest.mark.parametrize("is_paused", [False, True])
def test_entry_cannot_be_deleted(is_paused: bool) -> None:
    with settings_with(CRONS={"echo": ENTRY}):
        if is_paused:
            schedules.pause("echo")
        assert "delete skipped: defined only in the settings" in belay_cron("delete", "echo")
        with pytest.raises(InvalidCron, match=r'is defined in BELAY\["CRONS"\]'):
            schedules.delete("echo")
        assert schedules.get("echo").paused == is_paused


@pytest.mark.parametrize("in_settings", [False, True])
@pytest.mark.parametrize("in_override", [False, True])
def test_deleting_an_override_keeps_a_pause(clock: SimClock, in_settings: bool, in_override: bool) -> None:
    with settings_with(CRONS={"echo": {**ENTRY, "paused": in_settings}}):
        schedules.put("echo", "@daily", ECHO, {"value": 2}, paused=in_override)
        scheduler = start_scheduler()
        belay_cron("delete", "echo")
        schedule = schedules.get("echo")
        assert (schedule.origin, schedule.expression, schedule.input) == (
            "settings",
            "* * * * *",
            {"value": 1},
        )
        assert len(fire_next(scheduler, clock)) == (0 if in_settings or in_override else 1)
        schedules.resume("echo")
        assert [job.input for job in fire_next(scheduler, clock)] == [{"value": 1}]


@pytest.mark.parametrize("by", ["this release", "another SDK"])
def test_resumed_marker_follows_the_settings(clock: SimClock, by: str) -> None:
    with settings_with(CRONS={"echo": {**ENTRY, "paused": by == "this release"}}):
        if by == "another SDK":
            schedules.pause("echo")
            storage_for_client().storage.resume_cron("echo", now=START)
        schedules.resume("echo")
    with settings_with(CRONS={"echo": {**ENTRY, "paused": True, "input": {"value": 2}}}):
        assert [job.input for job in fire_next(start_scheduler(), clock)] == [{"value": 2}]
    assert fire_next(start_scheduler(), clock) == []
    with pytest.raises(InvalidCron, match="no longer in the settings"):
        schedules.resume("echo")
    schedules.delete("echo")


def test_marker_is_a_working_copy_for_other_readers() -> None:
    entry = {**ENTRY, "kind": jobs.secret.kind, "input": {"token": "t0ken"}, "options": {"queue": "night"}}
    with settings_with(CRONS={"secret": entry}):
        schedules.pause("secret")
    [row] = rows()
    assert (row.paused, row.expression, row.opts["queue"]) == (True, "* * * * *", "night")
    assert json.loads(decrypt(row.input, [KEY])) == {"token": "t0ken"}


@pytest.mark.postgres  # The check reads only a journal in the configured directory.
def test_stored_copy_of_an_entry_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_reports() -> list[str]:
        return [one.hint for one in check_belay(databases=["default"]) if one.id == "belay.W042"]

    monkeypatch.setattr("django_belay.checks.is_test_run", lambda: False)
    with settings_with(CRONS={"echo": ENTRY}):
        schedules.pause("echo")
        schedules.put("other", "@daily", ECHO, {"value": 1})
        assert find_reports() == []
        schedules.put("echo", "* * * * *", ECHO, {"value": 1})
        assert find_reports() == [
            "Run 'manage.py belay_cron delete echo', or remove the entry.",
        ]
        assert "belay.W042" not in [one.id for one in check_belay()]
        belay_cron("delete", "echo")
        assert find_reports() == []


def test_recreated_schedule_does_not_catch_up(clock: SimClock) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1}, catch_up="all")
    scheduler = start_scheduler()
    fire_next(scheduler, clock)
    schedules.delete("echo")
    assert fire_next(scheduler, clock) == []
    schedules.put("echo", "* * * * *", ECHO, {"value": 1}, catch_up="all")
    assert schedules.get("echo").last_slot == minute(12, 1)
    assert start_scheduler().fire_due() == []


@pytest.mark.parametrize(
    "operation",
    [
        schedules.get,
        schedules.pause,
        schedules.resume,
        schedules.delete,
        schedules.run_now,
        schedules.next_runs,
    ],
)
def test_unknown_name_suggests_closest_match(operation: Any) -> None:
    schedules.put("digest", "@daily", ECHO, {"value": 1})
    with pytest.raises(InvalidCron, match=r"Unknown schedule 'digst'\. Did you mean 'digest'"):
        operation("digst")


@pytest.mark.parametrize("name", ["a\0b", "\ud800", 7, None])
def test_name_that_cannot_be_stored_is_unknown(name: Any) -> None:
    with pytest.raises(InvalidCron, match="Unknown schedule"):
        schedules.get(name)


def test_one_schedule_is_read_and_changed_without_reading_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    schedules.put("other", "@daily", ECHO, {"value": 1})
    monkeypatch.setattr(
        type(storage_for_client().storage), "list_crons", lambda _: pytest.fail("It read all.")
    )
    with settings_with(CRONS={"a,b": {"expression": "@hourly", "kind": ECHO, "input": {"value": 1}}}):
        for save in (schedules.check, schedules.put, schedules.put):
            save("a,b", "@daily", ECHO, {"value": 1})
        schedules.put("a,b", "@daily", ECHO, {"value": 2})
        for action in ("next", "pause", "resume", "run", "delete", "pause", "resume"):
            call_command("belay_cron", action, "a,b", stdout=io.StringIO())
        with pytest.raises(InvalidCron, match="Did you mean 'other'"):
            schedules.get("othr")


def test_run_now_does_not_affect_regular_runs(clock: SimClock) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1}, queue="night", paused=True)
    handles = [schedules.run_now("echo") for _ in range(2)]
    assert handles[0].id != handles[1].id
    job = client.get_row(handles[0].id)
    assert (job.input, job.queue, job.cron_name, job.cron_slot) == ({"value": 1}, "night", "echo", None)
    schedules.resume("echo")
    assert [job.cron_slot for job in fire_next(start_scheduler(), clock)] == [minute(12, 1)]
    assert schedules.get("echo").last_slot == minute(12, 1)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("events", "last_run"),
    [
        ("", None),
        ("slot", minute(12, 1)),
        ("slot slot slot", minute(12, 1)),
        ("slot finish slot", minute(12, 2)),
        ("slot run", minute(12, 1)),
        ("other slot", None),
        ("other run", None),
        ("run", START),
        ("run slot", START),
        ("run finish slot", minute(12, 1)),
        ("slot finish run", START + timedelta(minutes=1)),
        ("rollback", None),
    ],
)
def test_last_run_is_the_last_job_even_after_pruning(
    clock: SimClock, events: str, last_run: datetime | None
) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1}, unique="key")
    scheduler = start_scheduler()

    def finish() -> None:
        for job in client.list_jobs(states=["ready"]):
            job.cancel()

    def roll_back() -> None:
        with transaction.atomic():
            schedules.run_now("echo")
            transaction.set_rollback(True)

    actions = {
        "slot": lambda: fire_next(scheduler, clock),
        "run": lambda: schedules.run_now("echo"),
        "other": lambda: jobs.echo.using(unique="key").enqueue(1),
        "finish": finish,
        "rollback": roll_back,
    }
    for event in events.split():
        actions[event]()
    assert schedules.get("echo").last_run == last_run
    finish()
    policy = RetentionPolicy({"cancelled": timedelta(0)})
    storage_for_client().storage.prune_jobs(policy, now=START + timedelta(days=1))
    assert client.list_jobs() == []
    schedule, slots = schedules.get("echo"), events.count("slot")
    assert (schedule.last_run, schedule.last_slot) == (last_run, minute(12, slots) if slots else None)
    assert last_run is None or f"{last_run:%H:%M:%S}" in belay_cron("list")


def test_slot_of_another_sdk_is_the_last_run(clock: SimClock) -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1})
    scheduler = start_scheduler()
    job = NewJob(kind=ECHO, input={"value": 1}, cron_name="echo", cron_slot=minute(12, 1))
    storage_for_client().storage.insert_jobs([job], now=START)
    assert schedules.get("echo").last_run == minute(12, 1)
    assert fire_next(scheduler, clock) == []
    assert schedules.get("echo").last_run == minute(12, 1)


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_run_now_is_recorded_after_the_commit() -> None:
    schedules.put("echo", "* * * * *", ECHO, {"value": 1})
    with transaction.atomic():
        schedules.run_now("echo")
        assert schedules.get("echo").last_run is None
    assert schedules.get("echo").last_run == START


def test_next_runs() -> None:
    schedules.put("echo", "0 2 * * *", ECHO, {"value": 1}, timezone="Europe/Berlin")
    assert schedules.next_runs("echo", count=2) == (minute(1, 0, day=2), minute(1, 0, day=3))
    assert schedules.next_runs("echo", count=1, after=minute(1, 0, day=9)) == (minute(1, 0, day=10),)
    assert schedules.next_runs("echo", count=0) == ()


@pytest.mark.parametrize(
    "kwargs", [{"count": -1}, {"count": 10**9}, {"count": 1.5}, {"after": datetime(2030, 1, 1)}]
)
def test_next_runs_rejects_invalid_arguments(kwargs: dict[str, Any]) -> None:
    schedules.put("echo", "@daily", ECHO, {"value": 1})
    with pytest.raises(InvalidCron):
        schedules.next_runs("echo", **kwargs)


def belay_cron(*args: str) -> str:
    out = io.StringIO()
    call_command("belay_cron", *args, stdout=out)
    return out.getvalue()


def belay_cron_json(*args: str) -> Any:
    return json.loads(belay_cron(*args, "--format", "json"))


def put_echo(*flags: str) -> str:
    return belay_cron("put", "echo", "0 8 * * *", ECHO, "--input", '{"value": "s3cret"}', *flags)


def test_command_put_and_list() -> None:
    flags = (
        "--timezone",
        "Europe/Berlin",
        "--catch-up",
        "all",
        "--priority",
        "-3",
        "--meta",
        '{"team": "a"}',
    )
    assert (
        put_echo(*flags)
        == "Schedule 'echo' saved. Next run: 2030-01-02T07:00:00Z (Wed 08:00 Europe/Berlin)\n"
    )
    [schedule] = belay_cron_json("list")["schedules"]
    assert schedule == {
        "name": "echo", "expression": "0 8 * * *", "kind": ECHO, "options": {"priority": -3, "meta": {"team": "a"}},
        "timezone": "Europe/Berlin", "catch_up": "all", "paused": False, "origin": "row",
        "updated_at": "2030-01-01T12:00:20Z", "last_slot": None, "next_run": "2030-01-02T07:00:00Z",
        "problem": None, "is_registered": True, "is_external": False, "scheduler": None, "has_expression": True,
        "schema": None, "last_run": None,
    }  # fmt: skip
    heading, line = belay_cron("list").splitlines()
    assert heading.split()[:2] == ["name", "expression"]
    assert "echo  0 8 * * *   Europe/Berlin" in line
    assert json.loads(belay_cron("list", "--format", "jsonl")) == schedule


def test_command_stores_standard_spellings() -> None:
    belay_cron(
        "put",
        " echo",
        "0 9 * * sat-sun ",
        ECHO,
        "--input",
        '{"value": 1}',
        "--timezone",
        "utc",
        "--catch-up",
        "All",
    )
    [row] = rows()
    assert (row.name, row.expression, row.timezone, row.catch_up) == ("echo", "0 9 * * sat-sun", "UTC", "all")
    assert "1 done" in belay_cron("pause", "echo ,")


def test_command_does_not_print_input() -> None:
    output = put_echo() + put_echo("--format", "json") + belay_cron("list") + str(belay_cron_json("list"))
    assert "s3cret" not in output


def test_command_reports_changed_and_skipped_schedules(clock: SimClock) -> None:
    put_echo()
    schedules.put("off", "@daily", ECHO, {"value": 1}, paused=True)
    assert (
        belay_cron("pause", "echo", "off")
        == "Schedule echo: pause done\nSchedule off: pause skipped: paused already\n1 done, 1 skipped\n"
    )
    assert belay_cron_json("resume", "echo") == {
        "schedules": [{"name": "echo", "what": "done", "reason": None}], "done": 1, "skipped": 0,
    }  # fmt: skip
    [schedule] = belay_cron_json("run", "off")["schedules"]
    assert client.get_row(schedule["job_id"]).cron_name == "off"
    assert "1 done" in belay_cron("delete", "off")
    assert [row.name for row in rows()] == ["echo"]


def test_command_skips_a_run_whose_key_is_held() -> None:
    schedules.put("echo", "@daily", ECHO, {"value": 1}, unique="key")
    job_id = schedules.run_now("echo").id
    assert f"run skipped: job {job_id} already exists\n0 done, 1 skipped" in belay_cron("run", "echo")


@pytest.mark.parametrize("action", ["pause", "resume", "delete", "run"])
def test_command_dry_run(action: str) -> None:
    schedules.put("echo", "@daily", ECHO, {"value": 1}, paused=action == "resume")
    before = rows()
    assert (
        belay_cron(action, "echo", "--dry-run")
        == f"Schedule echo: {action} would be done\n1 would be done, 0 skipped\n"
    )
    assert rows() == before
    assert client.list_jobs() == []


def test_command_put_dry_run() -> None:
    assert put_echo("--dry-run").startswith("Schedule 'echo' would be saved. Next run: 2030-01-02")
    assert rows() == []


def test_command_next() -> None:
    put_echo()
    assert (
        belay_cron("next", "echo", "--limit", "2")
        == "2030-01-02T08:00:00Z (Wed 08:00 UTC)\n2030-01-03T08:00:00Z (Thu 08:00 UTC)\n"
    )
    schedules.pause("echo")
    assert belay_cron("next", "echo", "--limit", "1").startswith(
        "Schedule 'echo' is paused. If resumed, it will run at:\n2030-"
    )
    assert belay_cron_json("next", "echo", "--limit", "1") == {
        "name": "echo", "paused": True, "timezone": "UTC", "next": ["2030-01-02T08:00:00Z"],
    }  # fmt: skip


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("put", "e", "* * * *", ECHO), "expected 5 fields, got 4"),
        (("put", "e", "@daily", "nothing"), "Unknown job kind"),
        (("put", "e", "@daily", ECHO, "--input", "{"), "--input: The input is not valid JSON"),
        (("put", "e", "@daily", ECHO, "--input", "[" * 100_000), "--input: The input is not valid JSON"),
        (("put", "e", "@daily", ECHO, "--input", "[]"), "--input must be a JSON object"),
        (("put", "e", "@daily", ECHO, "--meta", "1"), "--meta must be a JSON object"),
        (("pause", "e"), "e: Unknown schedule 'e'"),
        (("next", "e"), "Unknown schedule 'e'"),
        (("next", "e", "--limit", "0"), "--limit"),
        (("put", "e", "@daily", ECHO, "--paused", "--active"), "not allowed with"),
        ((), "action"),
    ],
)
def test_command_rejects_invalid_arguments(args: tuple[str, ...], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        belay_cron(*args)
    assert rows() == []


@pytest.mark.django_db(transaction=True)
def test_async_variants() -> None:
    async def main() -> list[str]:
        await schedules.aput("nightly", "0 3 * * *", ECHO, {"value": 1})
        assert (await schedules.apause("nightly")).paused
        assert len(await schedules.anext_runs("nightly", count=2)) == 2
        handle = await schedules.arun_now("nightly")
        names = [entry.name for entry in await schedules.alist()]
        await schedules.adelete("nightly")
        return [*names, handle.state]

    assert async_to_sync(main)() == ["nightly", "ready"]


@pytest.mark.parametrize("restart", [False, True])
def test_deleting_an_override_fires_only_later_slots(clock: SimClock, restart: bool) -> None:
    entry = {"expression": "* * * * *", "kind": ECHO, "input": {"value": 1}, "catch_up": "all"}
    with settings_with(CRONS={"tick": entry}):
        scheduler = start_scheduler()
        fire_next(scheduler, clock)
        schedules.put("tick", "@yearly", ECHO, {"value": 1})
        clock.advance(120)
        schedules.delete("tick")
        if restart:
            scheduler = schedules.make_scheduler(storage_for_client().storage)
        assert [job.cron_slot for job in fire_next(scheduler, clock)] == [minute(12, 4)]


def test_interval_from_settings_api_and_command(clock: SimClock) -> None:
    with settings_with(
        CRONS={"a": {"expression": timedelta(seconds=30), "kind": ECHO, "input": {"value": 1}}}
    ):
        assert schedules.check("b", timedelta(seconds=30), ECHO, {"value": 1}).expression == "@every 30s"
        schedules.put("b", timedelta(seconds=30), ECHO, {"value": 1})
        call_command(
            "belay_cron", "put", "c", "@every 30s", ECHO, '--input={"value": 1}', stdout=io.StringIO()
        )
        assert [item.next_run for item in schedules.list()] == [START + timedelta(seconds=10)] * 3
        scheduler = start_scheduler()
        clock.advance(10)
        assert sorted(fired.name for fired in scheduler.fire_due()) == ["a", "b", "c"]


@pytest.mark.parametrize("seconds", [0, -5, 0.01])
def test_too_short_interval_is_rejected(seconds: float) -> None:
    with pytest.raises(InvalidCron, match="Invalid interval"):
        schedules.put("a", timedelta(seconds=seconds), ECHO, {"value": 1})


@pytest.mark.parametrize("uses_command", [False, True])
def test_first_worker_catches_up_a_schedule_stored_before_it(clock: SimClock, uses_command: bool) -> None:
    if uses_command:
        call_command(
            "belay_cron", "put", "hourly", "@hourly", ECHO, '--input={"value": 1}', stdout=io.StringIO()
        )
    else:
        schedules.put("hourly", "@hourly", jobs.echo, {"value": 1}, catch_up="all")
    clock.set(minute(13, 30))
    fired = schedules.make_scheduler(storage_for_client().storage).fire_due()
    assert [item.slot for item in fired] == [minute(13, 0)]
