"""Exporting and importing jobs between PostgreSQL and a journal."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_belay import Unique, Workflow, client, queues, schedules
from django_belay.contract.admission import window_start
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Cancelled, Failed, Retried, Succeeded
from django_belay.db import storage_for_client
from django_belay.records.messages import Inbox, digest
from django_belay.records.quotas import LimitKey
from django_belay.storage import transfer_file
from django_belay.storage.base import NewStep
from django_belay.storage.transfer import TABLES, TIMESTAMP_COLUMNS
from tests.app import jobs
from tests.integration.commands import transfer_helpers
from tests.integration.commands.transfer_helpers import empty_tables, transfer
from tests.integration.manual_worker import ack, claim, park, run
from tests.integration.poison import insert_job

use_journal = transfer_helpers.use_journal

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


def populate() -> None:
    """Create jobs in various states, with steps, events, a signal, queues, a schedule and a rate window."""
    storage, now = storage_for_client().storage, datetime.now(UTC)
    jobs.echo.enqueue({"text": "ä\u2028", "number": 2**60, "list": [1, 1.5, None]})
    [first_job] = claim()
    storage.put_step(first_job.id, NewStep(name="s", value=b'{"a":1}', usd_micros=7, tokens=3), now=now)
    storage.put_step(first_job.id, NewStep(name="raw", value=b"\xff\x00"), now=now)
    cap = LimitKey("plan", "7", "north")
    storage.put_step(
        first_job.id, NewStep(name="paid", value=b"1", usd_micros=2**40), charges=[(cap, "2030-01")], now=now
    )
    storage.put_cap(cap, usd_micros=5, tokens=None, now=now)
    storage.append_event(first_job.id, {"done": 1}, now=now)
    storage.append_event(first_job.id, ["again"], now=now)
    ack(first_job, Succeeded(b"\x83etf"))
    for outcome in (
        Failed(error={"error": "E", "dismissed": True}),
        Cancelled(reason="no"),
        Retried(error={"error": "again"}, ready_at=now + timedelta(hours=1)),
    ):
        jobs.echo.enqueue(1)
        run(outcome)
    jobs.echo.enqueue(2)
    parked = park("go")
    client.signal(parked.id, "other", {"x": 1})
    jobs.once.enqueue(order_id=7)
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.plain, 2, deps=["a"], ignore=["cancelled"])
    flow.enqueue()
    queues.put("mail", limit=3, rate={"allowed": 5, "period": 60, "strict": True})
    queues.pause("ai")
    storage.pause_queue("mail", node="n1", now=now)
    schedules.put("nightly", "0 3 * * *", jobs.plain, {"number": 1}, timezone="UTC")
    storage.debit_counters([("queue:mail", window_start(now, 60), 3)], now=now)


def read_rows(path: Path) -> dict[str, list[dict[str, Any]]]:
    rows: dict[str, list[dict[str, Any]]] = {table: [] for table in TABLES}
    for line in map(json.loads, path.read_bytes().splitlines()):
        if "row" in line:
            rows[line["table"]].append(line["row"])
    return rows


def in_milliseconds(rows: dict[str, list[dict[str, Any]]]) -> dict[str, list[dict[str, Any]]]:
    def round_row(table: str, row: dict[str, Any]) -> dict[str, Any]:
        return {**row, **{name: _milliseconds(row[name], name) for name in TIMESTAMP_COLUMNS[table]}}

    return {table: [round_row(table, row) for row in table_rows] for table, table_rows in rows.items()}


def _milliseconds(text: str | None, name: str) -> str | None:
    if text is None:
        return None
    at = datetime.fromisoformat(text)
    up = timedelta(microseconds=999) if name in ("ready_at", "lease_until") else timedelta()
    at += up
    return at.replace(microsecond=at.microsecond // 1000 * 1000).isoformat()


def test_external_schedule_is_paused_on_a_journal_and_stays_external(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, use_journal: Callable[[], Any]
) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO belay_crons (name, expression, worker) VALUES ('c', '@daily', 'App.Mail'), ('ours', '@daily', %s)",
            [jobs.echo.kind],
        )
    transfer("export", str(tmp_path / "first"))
    with use_journal():
        transfer("import", str(tmp_path / "first"))
        assert "Schedule 'c' was paused" in capsys.readouterr().err
        transfer("export", str(tmp_path / "second"))
    empty_tables()
    transfer("import", str(tmp_path / "second"))
    assert schedules.get("c").is_external
    assert (schedules.get("c").paused, schedules.get("ours").paused) == (True, False)


def test_round_trip_preserves_all_rows(tmp_path: Path, use_journal: Callable[[], Any]) -> None:
    populate()
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    counts = transfer("export", str(first))
    assert 0 not in {counts[table] for table in ("jobs", "steps", "events", "signals", "usage")}
    with use_journal():
        assert transfer("import", str(first), "--dry-run")["jobs"] == counts["jobs"]
        assert transfer("export", str(tmp_path / "none"), "--dry-run")["jobs"] == 0
        assert transfer("import", str(first)) == {**counts, "storage": "django_belay.storage.journal"}
        moved = transfer("export", str(second))
    assert {table: moved[table] for table in TABLES} == {table: counts[table] for table in TABLES}
    assert in_milliseconds(read_rows(second)) == in_milliseconds(read_rows(first))
    empty_tables()
    transfer("import", str(second))
    transfer("export", str(third))
    assert read_rows(third) == read_rows(second)
    highest = max(row["id"] for row in read_rows(third)["jobs"])
    assert jobs.echo.enqueue("new").id > highest
    assert jobs.once.enqueue(order_id=7).duplicate


def test_imported_job_can_be_claimed(tmp_path: Path) -> None:
    job = jobs.echo.enqueue(1)
    transfer("export", str(tmp_path / "file"))
    empty_tables()
    transfer("import", str(tmp_path / "file"))
    [claimed] = claim()
    assert (claimed.id, claimed.input) == (job.id, {"value": 1})


def test_imported_serial_job_waits_for_the_one_that_has_the_turn(tmp_path: Path) -> None:
    serial = jobs.echo.using(serial="account")
    imported = serial.enqueue_many([{"value": 1}, {"value": 2}]).ids
    transfer("export", str(tmp_path / "file"))
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM belay_jobs")
    existing = serial.enqueue(3)
    transfer("import", str(tmp_path / "file"))
    assert [run(Succeeded()).id for _ in range(3)] == [existing.id, *imported]


@pytest.mark.release
def test_imported_call_still_replaces_its_holder(tmp_path: Path, use_journal: Callable[[], Any]) -> None:
    newest = jobs.echo.using(unique=Unique("cart", replace=True))
    frozen = newest.enqueue(1).id
    client.freeze(frozen)
    waiting = newest.enqueue(2).id
    transfer("export", str(tmp_path / "file"))
    with use_journal():
        transfer("import", str(tmp_path / "file"))
        transfer("export", str(tmp_path / "second"))
    empty_tables()
    transfer("import", str(tmp_path / "second"))
    storage_for_client().storage.resettle_lines(now=client.get_row(waiting).inserted_at)
    assert client.get_row(waiting).state == "held"
    client.unfreeze(frozen)
    assert [client.get_row(pk).state for pk in (frozen, waiting)] == ["cancelled", "ready"]


def transfer_error(*arguments: str) -> str:
    with pytest.raises(CommandError) as caught:
        call_command("belay_journal", *arguments, stdout=StringIO())
    assert caught.value.returncode == 1
    return str(caught.value)


def test_journal_import_rejects_oversized_integer(tmp_path: Path, use_journal: Callable[[], Any]) -> None:
    """PostgreSQL and Elixir allow integers beyond 64 bits, but the journal could not claim such a job."""
    job_id = insert_job(input=f'{{"value": {2**70}}}')
    transfer("export", str(tmp_path / "file"))
    with use_journal():
        assert f"Cannot import job {job_id}." in transfer_error("import", str(tmp_path / "file"))


def test_nested_dependency_array_is_flattened(tmp_path: Path) -> None:
    insert_job(state="held", workflow_id="w", wf_name="e", wf_deps=[["a", "b"], ["c", "d"]])
    transfer("export", str(tmp_path / "file"))
    [row] = read_rows(tmp_path / "file")["jobs"]
    assert row["wf_deps"] == ["a", "b", "c", "d"]


def test_export_with_running_jobs_is_rejected(tmp_path: Path) -> None:
    jobs.echo.enqueue(1)
    claim()
    assert "Jobs are still running (1)" in transfer_error("export", str(tmp_path / "file"))
    assert not (tmp_path / "file").exists()


def test_existing_data_is_not_overwritten(tmp_path: Path, use_journal: Callable[[], Any]) -> None:
    jobs.echo.enqueue(1)
    file = tmp_path / "file"
    transfer("export", str(file))
    assert "already exists. Nothing was changed" in transfer_error("import", str(file))
    with use_journal():
        transfer("import", str(file))
        assert "not empty (jobs: 1)" in transfer_error("import", str(file))
    assert "already exists" in transfer_error("export", str(file))


def test_import_keeps_existing_rows_and_reports_conflicts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_belay.management.transfer.BATCH_SIZE", 1)
    storage, now = storage_for_client().storage, datetime.now(UTC)

    def fill(number: int) -> list[int]:
        queues.put("mail", limit=number)
        schedules.put("nightly", f"0 {number} * * *", jobs.plain, {"number": 1}, timezone="UTC")
        storage.debit_counters([("queue:mail", window_start(now, 60), number)], now=now)
        for scope in ("shop", "wf:w"):
            storage.write_signal(scope, "go", number, now=now)
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO belay_x_cron_slots VALUES ('nightly', now(), now())")
        return [
            insert_job(unique_key="a", unique_mode="incomplete"),
            insert_job(unique_key="b", unique_mode="always"),
            insert_job(cron_name="nightly", cron_slot=now),
            insert_job(workflow_id="w", wf_name="a"),
            insert_job(workflow_id="w", wf_name="b", wf_deps=["a"], state="held"),
            insert_job(unique_key="c", unique_mode="always", state="succeeded"),
            insert_job(workflow_id=f"w{number}", wf_name="a"),
            insert_job(workflow_id=f"w{number}", wf_name="b"),
        ]

    def dump(name: str) -> dict[str, list[dict[str, Any]]]:
        transfer("export", str(tmp_path / name))
        return read_rows(tmp_path / name)

    old = fill(1)
    transfer("export", file := str(tmp_path / "file"))
    empty_tables()
    new = fill(2)
    before = dump("before")
    assert transfer("import", file, "--dry-run")["conflicts"] == 10
    preview = capsys.readouterr().err
    assert dump("previewed") == before
    transfer("import", file)
    assert capsys.readouterr().err == preview
    for text in (f"belay_jobs retry {old[0]}", "Queue 'mail'", "Schedule 'nightly'", "scope 'shop'"):
        assert text in preview
    after = dump("after")
    assert [row["count"] for row in after.pop("rate")] == [3]
    assert all(row in after[table] for table in after for row in before[table])
    assert [client.get_row(pk).state for pk in old] == [*["failed"] * 5, "succeeded", "ready", "ready"]
    [renamed] = {client.get_row(pk).workflow_id for pk in old[3:5]}
    assert [signal.payload for signal in storage.list_signals(f"wf:{renamed}")] == [1]
    client.cancel(new[0])
    for pk in old[:5]:
        call_command("belay_jobs", "retry", str(pk), stdout=StringIO())
    assert [client.get_row(pk).state for pk in old[:5]] == [*["ready"] * 4, "held"]


def test_imported_messages_are_read_before_existing_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_belay.management.transfer.BATCH_SIZE", 2)
    storage, now, inbox = storage_for_client().storage, datetime.now(UTC), Inbox("chat")

    def send(*payloads: str) -> None:
        for payload in payloads:
            storage.put_message(inbox, digest(payload), payload, now=now)

    send("old 1", "old 2", "old 3")
    transfer("export", file := str(tmp_path / "file"))
    empty_tables()
    send("new 1", "new 2")
    transfer("import", file)
    send("new 3")
    jobs.echo.enqueue(1)
    [reader] = claim()
    lease = Lease.from_job(reader)

    def take(step: str) -> Any:
        message = storage.find_message(inbox)
        assert storage.take_message(lease, message.name, NewStep(name=step, value=b"null"), now=now)
        return message.payload

    record = take("cancelled")  # A message that is given back stays at the front.
    name = f"{inbox.prefix}{0:019}:{record['id']}"
    storage.return_message(lease, name, record, NewStep(name="returned", value=b"null"), now=now)
    received = [take(f"receive {number}")["payload"] for number in range(6)]
    assert received == ["old 1", "old 2", "old 3", "new 1", "new 2", "new 3"]
    assert storage.find_message(inbox) is None


def test_second_import_is_rejected_after_the_jobs_were_pruned(tmp_path: Path) -> None:
    jobs.echo.enqueue(1)
    transfer("export", file := str(tmp_path / "file"))
    pruned = jobs.echo.enqueue(2)
    empty_tables()
    transfer("import", file)
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM belay_jobs")
    assert "was already imported" in transfer_error("import", file)
    assert client.list_jobs(limit=10) == []
    assert jobs.echo.enqueue(3).id > pruned.id


def test_missing_tables_error_suggests_fix(tmp_path: Path) -> None:
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE belay_jobs RENAME TO other_jobs")
    try:
        assert "Run 'manage.py belay_migrate'" in transfer_error("export", str(tmp_path / "file"))
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE other_jobs RENAME TO belay_jobs")


def test_unwritable_path_is_reported(tmp_path: Path) -> None:
    assert f" in {tmp_path}/none/" in transfer_error("export", str(tmp_path / "none" / "file"))


CORRUPTIONS: dict[str, tuple[Callable[[bytes], bytes], str]] = {
    "empty": (lambda data: b"", "is empty"),
    "not JSON": (lambda data: b"not json\n", "not a django_belay export"),
    "other format": (lambda data: b'{"format": "another"}\n', "not a django_belay export"),
    "newer version": (lambda data: data.replace(b'"version":1', b'"version":2', 1), "version 2"),
    "last line missing": (lambda data: b"".join(data.splitlines(keepends=True)[:-1]), "is truncated"),
    "partial line": (lambda data: data[: len(data) // 2], "is corrupt"),
    "changed value": (lambda data: data.replace(b'"value":1', b'"value":7', 1), "is corrupt"),
    "unknown table": (lambda data: data.replace(b'"table":"jobs"', b'"table":"users"', 1), "known table"),
    "extra line": (lambda data: data + b"{}\n", "is corrupt"),
    "deep nesting": (lambda data: b"[" * 100_000 + b"\n" + data, "not a django_belay export"),
    "invalid counts": (
        lambda data: data.splitlines()[0].replace(b'"jobs":2', b'"jobs":"x"') + b"\n",
        "not a django_belay export",
    ),
}


def test_file_saved_on_windows_is_imported(tmp_path: Path) -> None:
    job = jobs.echo.enqueue("a\r\nb")
    transfer("export", str(file := tmp_path / "file"))
    empty_tables()
    file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes().replace(b"\n", b"\r\n") + b"\r\n")
    transfer("import", str(file))
    assert client.get_row(job.id).input == {"value": "a\r\nb"}


def test_corrupt_file_is_rejected(tmp_path: Path) -> None:
    jobs.echo.enqueue(1)
    jobs.echo.enqueue(2)
    file = tmp_path / "file"
    transfer("export", str(file))
    empty_tables()
    exported = file.read_bytes()
    for case, (corrupt, message) in CORRUPTIONS.items():
        file.write_bytes(corrupt(exported))
        assert message in transfer_error("import", str(file)), case
        assert client.list_jobs(limit=10) == [], case


INVALID_ROWS: dict[str, tuple[str, Any]] = {
    "no columns": ("jobs", {}),
    "SQL in column name": ("jobs", {"id": 1, "kind); DROP TABLE belay_jobs; --": 1}),
    "SQL in id": ("jobs", {"id": "1; DROP TABLE belay_jobs"}),
    "wrong types": ("queues", {"name": 5, "opts": [], "paused": "x", "paused_nodes": None, "updated_at": {}}),
    "unknown column": ("crons", {"name": "x", "__class__": "os.system"}),
    "invalid base64": ("steps", {"job_id": 1, "seq": 1, "name": "s", "value": {"base64": 5}}),
}


@pytest.mark.first_case
@pytest.mark.parametrize("storage", ["postgres", "journal"])
@pytest.mark.parametrize("case", INVALID_ROWS)
def test_invalid_row_is_rejected(
    tmp_path: Path, use_journal: Callable[[], Any], case: str, storage: str
) -> None:
    """Rows are validated even if the file's checksum is correct."""
    table, row = INVALID_ROWS[case]
    header = {"format": transfer_file.FORMAT, "version": transfer_file.VERSION, "storage": "x"}
    lines = [{**header, "counts": {**dict.fromkeys(TABLES, 0), table: 1}}, {"table": table, "row": row}]
    data = b"".join(json.dumps(line).encode() + b"\n" for line in lines)
    trailer = json.dumps({"end": True, "sha256": hashlib.sha256(data).hexdigest()}).encode()
    file = tmp_path / "file"
    file.write_bytes(data + trailer + b"\n")
    with use_journal() if storage == "journal" else nullcontext():
        assert f"a row of {table} is invalid" in transfer_error("import", str(file))
    assert client.list_jobs(limit=10) == []


@pytest.mark.parametrize("umask", [0o000, 0o022])
def test_export_is_readable_only_by_owner(tmp_path: Path, umask: int) -> None:
    jobs.echo.enqueue(1)
    before = os.umask(umask)
    try:
        transfer("export", str(tmp_path / "file"))
    finally:
        os.umask(before)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600


def test_journal_cannot_be_opened_after_interrupted_import(
    tmp_path: Path, use_journal: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    from django_belay.storage.journal.store.transfer import JournalRows

    for number in range(3):
        jobs.echo.enqueue(number)
    file = tmp_path / "file"
    transfer("export", str(file))

    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    with use_journal():
        with monkeypatch.context() as patch:
            patch.setattr(JournalRows, "finish", interrupt)
            with pytest.raises(KeyboardInterrupt):
                transfer("import", str(file))
        assert "did not finish" in transfer_error("export", str(tmp_path / "again"))


def test_interrupted_import_leaves_postgres_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from django_belay.storage.postgres.transfer import PostgresRows

    jobs.echo.enqueue(1)
    file = tmp_path / "file"
    transfer("export", str(file))
    empty_tables()

    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(PostgresRows, "finish", interrupt)
    with pytest.raises(KeyboardInterrupt):
        transfer("import", str(file))
    assert client.list_jobs(limit=10) == []
