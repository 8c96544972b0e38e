"""Passwords and keys of a worker: what other users of the machine, the log and the reports see of them."""

from __future__ import annotations

import base64
from io import StringIO
from pathlib import Path

import psutil
import pytest
from django.core.management import call_command
from django.db import connections

from tests.app import isolated_jobs, worker_jobs
from tests.integration.lookups import get_row
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]

PASSWORD = "hunter2-of-the-database"
LISTENING = "hunter2-of-the-listener"


def test_no_secret_leaves_a_worker(site: Site, start_worker: StartWorker) -> None:
    """At DEBUG, with a database that refuses the listener, an isolated job and one that fails."""
    database = {**connections["default"].settings_dict, "PASSWORD": PASSWORD}
    dsn = f"postgresql://shop:{LISTENING}@127.0.0.1:1/shop"
    isolated = isolated_jobs.alone.enqueue(name="a")
    failing = worker_jobs.tells_settings.enqueue()
    held = worker_jobs.holds.enqueue(name="h")
    worker = start_worker(database=database, STORAGE={"OPTIONS": {"listen_dsn": dsn}})
    site.started("h")
    eventually(lambda: get_row(isolated.id).state == "succeeded", what=lambda: worker.log)
    eventually(lambda: get_row(failing.id).state == "failed", what=lambda: worker.log)
    worker.await_log("LISTEN connection lost or refused")

    family = [
        psutil.Process(worker.process.pid),
        *psutil.Process(worker.process.pid).children(recursive=True),
    ]
    assert len(family) >= 3  # the worker, its child, the server of isolated jobs
    seen = "".join(Path(f"/proc/{one.pid}/cmdline").read_text() for one in family)
    out = StringIO()
    for report in (["belay_stats"], ["belay_jobs", "show", str(failing.id)]):
        call_command(*report, "--format", "json", stdout=out)
    told = {"command lines": seen, "log": worker.log, "reports": out.getvalue()}
    for secret in (PASSWORD, LISTENING, str(bytes(32)), base64.b64encode(bytes(32)).decode()):
        assert [place for place, text in told.items() if secret in text] == []
    site.release("h")
    eventually(lambda: get_row(held.id).state == "succeeded")
