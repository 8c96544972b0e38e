"""The ``belay_jobs``, ``belay_stats``, ``belay_enqueue`` and ``belay_sweeper`` commands."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime, timedelta
from io import BytesIO, StringIO, TextIOWrapper
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from django_belay import client
from django_belay.contract.job import Job
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.storage.base import NodeRow
from tests.app import jobs
from tests.integration.commands.jobs_helpers import as_json, command, run_with_closed_pipe
from tests.integration.lookups import is_close_to
from tests.integration.manual_worker import claim, run, storage

pytestmark = [pytest.mark.django_db, pytest.mark.quick]


def test_list_includes_all_columns_and_cursor() -> None:
    ids = jobs.echo.enqueue_many([{"value": n} for n in range(3)]).ids
    page = as_json("belay_jobs", "list", "--limit", 2)
    assert [job["id"] for job in page["jobs"]] == ids[:0:-1]
    assert set(page["jobs"][0]) == {field.name for field in dataclasses.fields(Job)}
    rest = as_json("belay_jobs", "list", "--limit", 2, "--before", page["next"])
    assert [job["id"] for job in rest["jobs"]] == ids[:1]
    assert rest["next"] is None
    lines = command("belay_jobs", "list", "--format", "jsonl").splitlines()
    assert [json.loads(line)["id"] for line in lines] == ids[::-1]


def test_list_text_output() -> None:
    jobs.echo.enqueue(1)
    run(Failed(error={"error": "boom"}))
    heading, row = command("belay_jobs", "list").splitlines()
    assert heading.split()[:4] == ["id", "state", "kind", "queue"]
    assert "belay_testapp.echo" in row
    assert row.endswith("boom")


def test_list_filters() -> None:
    jobs.send_receipt.enqueue(1)
    jobs.echo.enqueue(1)
    run(Succeeded())
    for filters, kinds in [
        (["--queue", "mail"], ["belay_testapp.send_receipt"]),
        (["--state", "succeeded", "--state", "failed"], ["belay_testapp.echo"]),
        (["--kind", "belay_testapp.echo"], ["belay_testapp.echo"]),
        (["--workflow", "w"], []),
        (["--since", "1h", "--queue", "mail"], ["belay_testapp.send_receipt"]),
        (["--since", "2200-01-01"], []),
        (["--since", "2200-01-01T00:00:00Z"], []),
    ]:
        listed = as_json("belay_jobs", "list", *filters)["jobs"]
        assert [job["kind"] for job in listed] == kinds, filters


@pytest.mark.parametrize(
    "since",
    ["last week", "2026-13-01", "5y", "999999w", "9999-12-31T23:59:59-12:00", "0001-01-01T00:00:00+14:00"],
)
def test_invalid_since_is_rejected(since: str) -> None:
    with pytest.raises(CommandError, match="--since"):
        command("belay_jobs", "list", "--since", since)


def test_show() -> None:
    job = jobs.echo.enqueue(1)
    (claimed,) = claim()
    storage().append_event(job.id, {"n": 1}, now=datetime.now(UTC))
    details = as_json("belay_jobs", "show", job.id)
    assert details["job"]["leased_by"] == claimed.leased_by
    assert details["events"][0]["payload"] == {"n": 1}
    text = command("belay_jobs", "show", job.id)
    assert "Events:" in text
    assert '{"n": 1}' in text
    with pytest.raises(CommandError, match="does not exist"):
        command("belay_jobs", "show", 2**40)


def test_retry_by_id_reports_done_and_skipped() -> None:
    failed = jobs.echo.enqueue(1)
    run(Failed(error={"error": "x"}))
    ready = jobs.echo.enqueue(1)
    result = as_json("belay_jobs", "retry", failed.id, ready.id)
    assert (result["done"], result["skipped"]) == (1, 1)
    assert [(job["id"], job["what"]) for job in result["jobs"]] == [
        (failed.id, "done"),
        (ready.id, "skipped"),
    ]
    assert "ready" in result["jobs"][1]["reason"]


def test_retry_by_filter() -> None:
    jobs.echo.enqueue_many([{"value": n} for n in range(5)])
    for _ in range(4):
        run(Failed(error={"error": "x"}))
    assert "4 would be done, 0 skipped" in command(
        "belay_jobs", "retry", "--kind", "belay_testapp.echo", "--dry-run"
    )
    assert len(client.list_jobs(states=["failed"])) == 4
    assert "3 done, 0 skipped" in command("belay_jobs", "retry", "--state", "failed", "--limit", 3)
    assert len(client.list_jobs(states=["failed"])) == 1


def test_cancel_by_filter_spans_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.management.commands.belay_jobs.PAGE", 2)
    monkeypatch.setattr("django_belay.bulk.BATCH", 2)
    jobs.echo.enqueue_many([{"value": n} for n in range(5)])
    assert len(as_json("belay_jobs", "cancel", "--queue", "default", "--dry-run")["jobs"]) == 5
    assert as_json("belay_jobs", "cancel", "--queue", "default", "--limit", 3)["done"] == 3
    assert as_json("belay_jobs", "cancel", "--queue", "default")["done"] == 2
    running = jobs.echo.enqueue_many([{"value": n} for n in range(3)]).ids
    claim()  # Running jobs still match the filter after their cancellation is requested.
    result = as_json("belay_jobs", "cancel", "--state", "running", "--limit", 5)
    assert [job["id"] for job in result["jobs"]] == running[::-1]


def test_cancel_records_reason_and_flags_running_jobs() -> None:
    running = jobs.echo.enqueue(1)
    claim()
    waiting = jobs.echo.enqueue(1)
    lines = command("belay_jobs", "cancel", running.id, waiting.id, "--reason", "no need").splitlines()
    assert lines == [
        f"Job {running.id}: cancel requested",
        f"Job {waiting.id}: cancel done",
        "2 done, 0 skipped",
    ]
    assert waiting.refresh().job.errors[-1]["reason"] == "no need"


def test_either_ids_or_filters_are_required() -> None:
    with pytest.raises(CommandError, match="IDs, or filters"):
        command("belay_jobs", "cancel")
    with pytest.raises(CommandError, match="not both"):
        command("belay_jobs", "cancel", 1, "--queue", "x")


@pytest.fixture
def pipe(monkeypatch):
    return lambda data: monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(data)))


@pytest.mark.parametrize(
    ("text", "arguments", "frozen"),
    [
        ("{0}\n{1}\n", "-", [0, 1]),
        ('\ufeff{0}\r\n\r\n"{0}"\r\n#{2}', "-", [0, 2]),
        ("{0} {2}\n", "-", [0, 2]),
        ("{0}\n", "- {2} -", [0, 2]),
        ("{0}\n{1}\n", "- --limit 1", [0]),
        ("{0}\n", "- --dry-run", []),
        ("{0}\n", "{1}", [1]),
        ("", "-", []),
        ("\n", "-", []),
    ],
)
def test_ids_are_read_from_standard_input(pipe, text, arguments, frozen):
    ids = [jobs.echo.enqueue(number).id for number in range(3)]
    pipe(text.format(*ids).encode())
    command("belay_jobs", "freeze", *arguments.format(*ids).split())
    assert [index for index in range(3) if client.get(ids[index]).state == "paused"] == frozen


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_standard_input_can_be_a_file_from_windows(pipe, encoding):
    first, other, last = (jobs.echo.enqueue(number) for number in range(3))
    pipe(f"{first.id}\r\n{last.id}\r\n".encode(encoding))
    command("belay_jobs", "freeze", "-")
    assert [job.refresh().state for job in (first, other, last)] == ["paused", "ready", "paused"]


@pytest.mark.parametrize("action", [["cancel"], ["unfreeze"], ["retry"], ["retry", "--children"]])
def test_empty_standard_input_selects_nothing(pipe, action):
    jobs.echo.enqueue(1)
    run(Failed(error={"error": "declined"}))
    client.freeze(jobs.echo.enqueue(2).id)
    pipe(b"")
    assert as_json("belay_jobs", *action, "-") == {"jobs": [], "done": 0, "skipped": 0}


@pytest.mark.parametrize(
    ("rest", "arguments", "error"),
    [
        (b"", [], "Use - to read IDs from standard input"),
        (b"", ["-", "--queue", "default"], "not both"),
        (b"No jobs.", ["-"], "Invalid job ID in standard input"),
        (b"\xff\x00", ["-"], "Invalid job ID in standard input"),
        (b"17\t1", ["-"], "may have columns"),
        (b"1,234,567", ["-"], "one job ID or several"),
        (b"", ["-", "1,234,567"], "one job ID or several"),
        pytest.param(b" " * 2**24, ["-"], "too large", id="large"),
    ],
)
def test_invalid_standard_input_changes_nothing(pipe, rest, arguments, error):
    job = jobs.echo.enqueue(1)
    pipe(b"%d\n%s" % (job.id, rest))
    with pytest.raises(CommandError, match=error):
        command("belay_jobs", "cancel", *arguments)
    assert job.refresh().state == "ready"


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
def test_missing_id_is_reported_after_processing_other_ids(flags: list[str]) -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(CommandError, match=f"No such job: {2**40}"):
        command("belay_jobs", "cancel", 2**40, job.id, *flags)
    assert job.refresh().state == ("ready" if flags else "cancelled")


def test_stats_count_queues_and_workers() -> None:
    jobs.echo.enqueue(1)
    now = datetime.now(UTC)
    storage().heartbeat(
        NodeRow(incarnation="host:1", node="host", started_at=now, beat_at=now, claimed_at=None, facts={})
    )
    stats = as_json("belay_stats")
    assert [(queue["queue"], queue["ready"]) for queue in stats["queues"]] == [("default", 1)]
    assert stats["nodes"][0]["incarnation"] == "host:1"
    assert as_json("belay_stats", "--queue", "mail")["queues"] == []
    text = command("belay_stats")
    assert "oldest ready at" in text
    assert "Worker processes seen recently: 1" in text
    assert "No unfinished or failed jobs." in command("belay_stats", "--queue", "mail")


@pytest.mark.journal
def test_journal_stats() -> None:
    jobs.echo.enqueue(1)
    stats = as_json("belay_stats")["journal"]
    assert (stats["jobs_open"], stats["jobs_finished"], stats["durability"]) == (1, 0, "write")
    assert stats["bytes"] > 0
    assert stats["segments"] >= 1
    assert stats["last_write_s"] > 0
    text = command("belay_stats")
    for expected in (
        stats["store_id"],
        stats["generation"],
        "1 unfinished, 0 finished",
        "ms, including fsync",
    ):
        assert expected in text


@pytest.mark.postgres
def test_postgres_stats() -> None:
    stats = as_json("belay_stats")
    assert stats["journal"] is None
    assert stats["postgres"]["dead_rows"] >= 0
    text = command("belay_stats")
    assert "journal" not in text.lower()
    assert "oldest open transaction" in text


def test_stats_report_stuck_worker() -> None:
    """A worker process is stuck if it sends heartbeats but has stopped polling for jobs."""
    now = datetime.now(UTC)
    for incarnation, claimed_ago in (("healthy:1", 1), ("hung:1", 300)):
        storage().heartbeat(
            NodeRow(
                incarnation=incarnation,
                node="host",
                started_at=now - timedelta(hours=1),
                beat_at=now,
                claimed_at=now - timedelta(seconds=claimed_ago),
                facts={},
            )
        )
    statuses = {node["incarnation"]: node["standing"] for node in as_json("belay_stats")["nodes"]}
    assert statuses == {"healthy:1": "working", "hung:1": "stuck"}
    assert "hung:1  stuck" in command("belay_stats")


def test_enqueue_applies_options_and_prints_id() -> None:
    result = as_json(
        "belay_enqueue", "belay_testapp.send_receipt", "--input", '{"order_id": 5}', "--priority", -3,
        "--run-after", 3600, "--unique", "k", "--meta", '{"by": "me"}', "--queue", "slow", "--max-attempts", 2,
    )  # fmt: skip
    row = client.get(result["id"]).job
    assert (row.input, row.priority, row.unique_key, row.meta) == ({"order_id": 5}, -3, "k", {"by": "me"})
    assert (row.queue, row.max_attempts) == ("slow", 2)
    assert timedelta(minutes=59) < row.ready_at - row.inserted_at < timedelta(minutes=61)
    again = command(
        "belay_enqueue", "belay_testapp.send_receipt", "--input", '{"order_id": 1}', "--unique", "k"
    )
    assert again.split() == [str(row.id), "ready", "duplicate"]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["no.such"], "Unknown job kind"),
        (["belay_testapp.echo", "--input", "{"], "--input"),
        (["belay_testapp.echo", "--input", "[1]"], "JSON object"),
        (["belay_testapp.echo"], "value"),
        (["belay_testapp.echo", "--input", '{"value": "\\u0000"}'], r"input\.value"),
        (["belay_testapp.echo", "--input", '{"value": 1}', "--run-after", "soon"], "--run-after"),
        (["belay_testapp.echo", "--input", '{"value": 1}', "--max-attempts", "0"], "max_attempts"),
        (["a\0b", "--foreign"], "kind"),
    ],
)
def test_enqueue_rejects_invalid_input(args: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        command("belay_enqueue", *args)
    assert client.list_jobs() == []


def test_enqueue_foreign_kind() -> None:
    result = as_json("belay_enqueue", "MyApp.Mailer", "--foreign", "--input", '{"to": "x"}')
    assert client.get(result["id"]).job.kind == "MyApp.Mailer"


def test_run_after_accepts_timestamp_or_delay() -> None:
    at = datetime.now(UTC) + timedelta(days=1)

    def ready_at(when: str) -> Any:
        result = as_json(
            "belay_enqueue", "belay_testapp.echo", "--input", '{"value": 1}', "--run-after", when
        )
        return client.get(result["id"]).job.ready_at

    assert is_close_to(ready_at(at.isoformat()), at)
    assert timedelta(0) <= ready_at("+1d") - at < timedelta(minutes=1)


@pytest.mark.django_db(transaction=True)
def test_sweeper_reports_changed_rows() -> None:
    handle = jobs.echo.using(run_after=datetime.now(UTC) - timedelta(hours=2)).enqueue(1)
    assert claim(now=datetime.now(UTC) - timedelta(hours=1))
    out = StringIO()
    call_command("belay_sweeper", "--format", "json", stdout=out)
    assert json.loads(out.getvalue())["changed"] >= 1
    assert handle.refresh().state == "ready"


@pytest.mark.parametrize("line", ["belay_jobs list", "belay_stats", "belay_cron list", "belay_queue list"])
def test_listing_exits_quietly_on_broken_pipe(line: str) -> None:
    """As in ``belay_jobs list | head``."""
    jobs.echo.enqueue(1)
    run_with_closed_pipe(line)


def test_action_completes_despite_broken_pipe() -> None:
    ids = jobs.echo.enqueue_many([{"value": n} for n in range(3)]).ids
    run_with_closed_pipe(f"belay_jobs cancel {' '.join(map(str, ids))}")
    assert {job.state for job in client.list_jobs()} == {"cancelled"}
