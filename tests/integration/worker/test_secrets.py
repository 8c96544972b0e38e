"""A worker keeps passwords and keys out of its command lines, its log and command output."""

from __future__ import annotations

import base64
from contextlib import suppress
from io import StringIO

import psutil
import pytest
from django.core.management import call_command
from django.db import connections

from tests.app import isolated_jobs, worker_jobs
from tests.integration.lookups import get_row
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres, pytest.mark.merge]

PASSWORD = "hunter2-of-the-database"
LISTEN_PASSWORD = "hunter2-of-the-listener"


def test_worker_does_not_leak_secrets(site: Site, start_worker: StartWorker, closed_port: int) -> None:
    """Covers DEBUG logging, a failed LISTEN connection, an isolated job and a failed job."""
    database = {**connections["default"].settings_dict, "PASSWORD": PASSWORD}
    dsn = f"postgresql://shop:{LISTEN_PASSWORD}@127.0.0.1:{closed_port}/shop"
    isolated = isolated_jobs.runs_isolated.enqueue(name="a")
    failing = worker_jobs.leaks_settings.enqueue()
    held = worker_jobs.holds.enqueue(name="h")
    worker = start_worker(database=database, STORAGE={"OPTIONS": {"listen_dsn": dsn}})
    site.started("h")
    eventually(lambda: get_row(isolated.id).state == "succeeded", what=lambda: worker.log)
    eventually(lambda: get_row(failing.id).state == "failed", what=lambda: worker.log)
    worker.await_log("The LISTEN connection is unavailable")

    processes = [
        psutil.Process(worker.process.pid),
        *psutil.Process(worker.process.pid).children(recursive=True),
    ]
    assert len(processes) >= 3  # the supervisor, a worker process and the fork server
    command_lines = ""
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # The isolated job's process may be exiting.
            command_lines += " ".join(process.cmdline())
    assert "belay_worker" in command_lines
    out = StringIO()
    for report in (["belay_stats"], ["belay_jobs", "show", str(failing.id)]):
        call_command(*report, "--format", "json", stdout=out)
    outputs = {"command lines": command_lines, "log": worker.log, "reports": out.getvalue()}
    for secret in (PASSWORD, LISTEN_PASSWORD, str(bytes(32)), base64.b64encode(bytes(32)).decode()):
        assert [source for source, text in outputs.items() if secret in text] == []
    site.release("h")
    eventually(lambda: get_row(held.id).state == "succeeded")
