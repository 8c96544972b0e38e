"""Command output, command errors and log messages escape control characters in stored text."""

from __future__ import annotations

import json
import logging
from contextlib import redirect_stdout, suppress
from datetime import UTC, datetime
from io import BytesIO, StringIO, TextIOWrapper
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError, call_command, execute_from_command_line
from django.db import connections

from django_belay.db import storage_for_client
from django_belay.testing import drain
from tests.integration.poison import LONG_AGO, execute, insert_job
from tests.integration.storage.poison_rows_helpers import sweeper

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]

#: Terminal escape sequences (C0 and C1), a forged log line and a right-to-left override.
HOSTILE = "a\x1b]0;x\x07\x1b[2J\x9b31m\x7f\r\n2026-01-01 ERROR forged\u2028\u202e\x85b"


@pytest.fixture
def job_id() -> int:
    """Store rows of each type with ``HOSTILE`` in their text columns, and return the failed job's ID."""
    now = datetime.now(UTC)
    error = json.dumps([{"error": HOSTILE, "type": HOSTILE, "attempt": 1, "traceback": HOSTILE, HOSTILE: 1}])
    text = json.dumps({HOSTILE: HOSTILE})
    failed_id = insert_job(
        kind=HOSTILE, queue=HOSTILE, state="failed", errors=error, input=text, meta=text, workflow_id=HOSTILE,
        wf_name=HOSTILE, cron_name=HOSTILE, finished_at=now, unique_key=HOSTILE, result=json.dumps(HOSTILE).encode(),
    )  # fmt: skip
    insert_job(kind=HOSTILE, queue=HOSTILE)
    insert_job(
        kind=HOSTILE, queue=HOSTILE, state="running", attempt=1, leased_by=HOSTILE, lease_until=LONG_AGO
    )
    execute("INSERT INTO belay_steps (job_id, seq, name, value) VALUES (%s, 1, %s, '1')", failed_id, HOSTILE)
    execute(
        "INSERT INTO belay_events (job_id, seq, payload, inserted_at) VALUES (%s, 1, %s, %s)",
        failed_id, text, now,
    )  # fmt: skip
    execute("INSERT INTO belay_signals VALUES (%s, %s, %s, %s)", f"job:{failed_id}", HOSTILE, text, now)
    execute("INSERT INTO belay_queues (name, opts) VALUES (%s, %s)", HOSTILE, text)
    execute(
        "INSERT INTO belay_crons (name, expression, worker) VALUES (%s, %s, %s)", HOSTILE, HOSTILE, HOSTILE
    )
    execute(
        "INSERT INTO belay_x_nodes VALUES (%s, %s, %s, %s, %s, %s)", HOSTILE, HOSTILE, now, now, now, "[]"
    )
    return failed_id


def run_command(*arguments: str) -> str:
    """Run a command and return its output, followed by any error message."""
    out = StringIO()
    with suppress(SystemExit):
        try:
            call_command(*arguments, stdout=out, stderr=out)
        except CommandError as error:
            out.write(str(error))
    return out.getvalue()


@pytest.mark.parametrize("output_format", ["text", "json", "jsonl"])
def test_command_output_is_escaped(job_id: int, output_format: str) -> None:
    commands: list[list[Any]] = [
        ["belay_jobs", "list"], ["belay_jobs", "list", "--kind", HOSTILE], ["belay_jobs", "show", job_id],
        ["belay_jobs", "retry", job_id], ["belay_jobs", "cancel", "--queue", HOSTILE],
        ["belay_jobs", "move", job_id, "--to-queue", HOSTILE], ["belay_jobs", "list", "--since", HOSTILE],
        ["belay_stats"], ["belay_queue", "list"], ["belay_queue", "pause", HOSTILE], ["belay_queue", "put", HOSTILE],
        ["belay_queue", "put", "q", "--opts", HOSTILE], ["belay_queue", "delete", HOSTILE],
        ["belay_cron", "list"], ["belay_cron", "next", HOSTILE], ["belay_cron", "run", HOSTILE],
        ["belay_cron", "pause", HOSTILE], ["belay_cron", "run", "no" + HOSTILE],
        ["belay_cron", "put", HOSTILE, HOSTILE, HOSTILE],
        ["belay_signal", "list", job_id], ["belay_signal", "send", job_id, HOSTILE, "1"],
        ["belay_signal", "clear", job_id, "no" + HOSTILE], ["belay_signal", "list", HOSTILE],
        ["belay_steer", job_id, HOSTILE], ["belay_replay", job_id], ["belay_enqueue", HOSTILE, "--input", "{}"],
        ["belay_enqueue", "belay_testapp.echo", "--input", HOSTILE], ["belay_migrate", "--database", HOSTILE],
        ["belay_roles", "--viewers", HOSTILE], ["belay_journal", "inspect", f"/{HOSTILE}"],
        ["belay_journal", "export", f"/{HOSTILE}/x"], ["belay_decode", "--hex", HOSTILE],
    ]  # fmt: skip
    for command in commands:
        printed = run_command(*map(str, command), "--format", output_format)
        unprintable = {char for char in printed if not char.isprintable()} - {"\n"}
        assert unprintable == set(), command
        assert not any(line.startswith("2026-01-01 ERROR forged") for line in printed.splitlines()), command


def test_log_messages_are_escaped(job_id: int, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, "django_belay"):
        sweeper().run_once()
        drain()
        storage_for_client().storage.queue_stats(now=datetime.now(UTC))
    assert any("ERROR forged" in message for message in caplog.messages)
    assert [message for message in caplog.messages if not message.isprintable()] == []


@pytest.mark.parametrize(("encoding", "shown"), [("ascii", r"\u00e9"), ("latin-1", "é"), ("utf-8", "é")])
def test_characters_that_the_terminal_lacks_are_json_escapes(encoding: str, shown: str) -> None:
    value, stdout = "é 漢 😀", TextIOWrapper(BytesIO(), encoding=encoding)
    with redirect_stdout(stdout), mock.patch.object(connections, "close_all"):
        execute_from_command_line(["manage.py", "belay_decode", "--hex", json.dumps(value).encode().hex()])
    stdout.seek(0)
    text = stdout.read()
    assert json.loads(text) == value
    assert shown in text
