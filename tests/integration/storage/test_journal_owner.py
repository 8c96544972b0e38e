"""Journal ownership across real processes: automatic startup, workers as owners, and takeover."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from io import StringIO
from pathlib import Path

import psutil
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

from django_belay import client, conf
from django_belay.db.journal_connection import TakeOver
from django_belay.db.store_client import StoreClient
from django_belay.exceptions import JobNotFound
from django_belay.storage.journal.rpc import connector
from tests.app import worker_jobs as jobs
from tests.integration.lookups import count, get_row
from tests.integration.workers import Site, StartWorker, eventually, owner_pid, worker_environment
from tests.prerequisites import ROOT

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.journal,
]


@pytest.fixture
def directory(site: Site) -> Path:
    return site.path / "belay"


@pytest.mark.release
def test_enqueue_starts_an_owner(site: Site, start_worker: StartWorker, directory: Path) -> None:
    assert owner_pid(directory) is None
    job = jobs.marks.enqueue(name="m")
    assert owner_pid(directory) not in (None, os.getpid())
    assert start_worker("--until-empty").wait() == 0
    assert get_row(job.id).state == "succeeded"
    assert len(site.lines("m")) == 1


def test_running_job_survives_a_killed_owner(site: Site, start_worker: StartWorker, directory: Path) -> None:
    job = jobs.holds.enqueue(name="h")
    worker = start_worker(LEASE_TTL=10)
    site.started("h")
    killed = owner_pid(directory)
    assert killed is not None
    assert killed != worker.process.pid  # The enqueue started a separate owner.
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: owner_pid(directory) not in (None, killed), what="another owner")
    site.release("h")
    eventually(lambda: get_row(job.id).state == "succeeded", what=lambda: worker.log)
    row = get_row(job.id)
    assert (row.attempt, row.errors) == (1, [])
    assert len(site.lines("h.started")) == 1


@pytest.mark.release
def test_worker_takes_over_from_a_killed_worker(
    site: Site, start_worker: StartWorker, directory: Path
) -> None:
    first = start_worker()
    eventually(lambda: owner_pid(directory) == first.process.pid, what=lambda: first.log)
    second = start_worker()
    second.await_log("is ready")
    ids = [jobs.marks.enqueue(name="m").id for _ in range(50)]
    held = jobs.holds.enqueue(name="h")
    site.started("h")
    first.kill_all()
    eventually(lambda: owner_pid(directory) == second.process.pid, what=lambda: second.log)
    site.release("h")
    ids += [jobs.marks.enqueue(name="m").id for _ in range(50)]
    eventually(lambda: count(ids=[*ids, held.id], states=["succeeded"]) == 101, what=lambda: second.log)
    assert owner_pid(directory) == second.process.pid


def test_supervisor_takes_over_once_the_old_writer_process_exits(
    site: Site, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "RESTART_S", 60.0)  # The first try must succeed.
    jobs.marks.enqueue(name="m")
    killed = owner_pid(directory)
    assert killed is not None
    journal = conf.get().journal
    assert journal is not None
    supervised = StoreClient(TakeOver(journal))  # This connects to the existing owner.
    [writer] = psutil.Process(killed).children()
    writer.suspend()
    os.kill(killed, signal.SIGKILL)
    threading.Timer(0.3, writer.resume).start()
    try:
        assert [row.ready for row in supervised.queue_stats(now=datetime.now(UTC))] == [1]
        assert owner_pid(directory) == os.getpid()
    finally:
        supervised.close()


@pytest.mark.release
@pytest.mark.usefixtures("site")
def test_worker_reports_a_damaged_journal_and_exits(start_worker: StartWorker, directory: Path) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    call_command(
        "belay_journal", "init", str(directory / "store"), "--durability", "write", stdout=StringIO()
    )
    with next(directory.glob("store/epochs/*/segments/*.tay")).open("ab") as file:
        file.write(b"TA")
    worker = start_worker()
    assert worker.wait() == 1
    assert "CommandError: The file ends with only the first 2 " in worker.log
    assert "(ambiguous_short_tail in " in worker.log
    assert "Traceback" not in worker.log


def test_enqueue_in_a_transaction_waits_for_the_commit() -> None:
    with transaction.atomic():
        job = jobs.marks.enqueue(name="m")
        with pytest.raises(JobNotFound):
            client.get_row(job.id)
    assert get_row(job.id).state == "ready"
    with transaction.atomic():
        lost = jobs.marks.enqueue(name="m")
        transaction.set_rollback(True)
    with pytest.raises(JobNotFound):
        client.get_row(lost.id)


@pytest.fixture
def serve(directory: Path) -> Iterator[subprocess.Popen[str]]:
    process = _serve(directory)
    eventually(lambda: owner_pid(directory) == process.pid, what="an owner")
    yield process
    process.kill()
    process.communicate()


def _serve(directory: Path) -> subprocess.Popen[str]:
    """Run ``belay_journal serve`` with an argument that overrides the configured directory."""
    storage = settings.BELAY["STORAGE"]
    options = {**storage["OPTIONS"], "directory": str(directory.with_name("unused"))}
    environment = worker_environment({"STORAGE": {**storage, "OPTIONS": options}})
    return subprocess.Popen(
        [sys.executable, "-m", "django", "belay_journal", "serve", str(directory)],
        cwd=ROOT,
        env={**os.environ, **environment, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


@pytest.mark.release
def test_serve_exits_cleanly_on_sigterm(serve: subprocess.Popen[str], directory: Path) -> None:
    job = jobs.marks.enqueue(name="m")
    serve.terminate()
    output = serve.communicate(timeout=30)[0]
    assert serve.returncode == 0, output
    assert f"Process {serve.pid} is serving the journal {directory}" in output
    assert get_row(job.id).state == "ready"  # This read starts a new owner.


@pytest.mark.release
def test_second_serve_reports_the_existing_owner(serve: subprocess.Popen[str], directory: Path) -> None:
    second = _serve(directory)
    output = second.communicate(timeout=30)[0]
    assert second.returncode == 0
    assert "Another process is already serving the journal" in output
    assert owner_pid(directory) == serve.pid
