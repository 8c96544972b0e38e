"""Commands that need the store to themselves, while an owner that was started on demand is running."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from django_belay import conf
from django_belay.db import journal_connection
from django_belay.engine.processes.launcher import child_environment
from django_belay.management import journal_access
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.prerequisites import ROOT
from tests.unit.journal.command_helpers import run_json

from .replace_helpers import insert
from .two_projects_helpers import Projects
from .waiting import wait_until


@pytest.fixture
def journal(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[JournalDirectory]:
    journal = Projects(tmp_path).journal_dir
    options = {"directory": journal.directory, "durability": "write"}
    settings.BELAY = {"STORAGE": {"BACKEND": conf.JOURNAL, "OPTIONS": options}}
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "first")
    monkeypatch.syspath_prepend(ROOT)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(journal_connection, "started_owners", [])
    yield journal
    for process in journal_connection.started_owners:
        process.terminate()
        process.wait(30)


def connect(journal: JournalDirectory) -> closing[RemoteStore]:
    connector = Connector(journal, start=lambda: journal_connection.start_detached(conf.get().journal))
    return closing(RemoteStore(connector, connections=1, timeout_s=60))


@pytest.mark.parametrize(
    "command",
    [
        "export jobs.belay",
        "verify",
        "compact",
        "backup belay/store belay/copy copy.json",
        "salvage belay/store belay/copy",
    ],
)
def test_owner_without_clients_exits(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(journal_access, "RELEASE_TIMEOUT_S", 20.0)
    with connect(journal) as client:
        insert(client)
    assert journal.has_owner()
    code, report = run_json(*command.split())
    assert code == 0, report


def test_owner_with_a_client_keeps_serving(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_access, "RELEASE_TIMEOUT_S", 0.5)
    with connect(journal) as client:
        insert(client)
        pid = journal.find_owner()
        code, report = run_json("export", "jobs.belay")
        assert code == 1
        assert f"({pid}) is serving" in report["message"]
        assert journal.find_owner() == pid


def test_owner_that_is_slow_to_start_is_started_once(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second one would take over after the first was stopped."""
    monkeypatch.setattr("django_belay.storage.journal.rpc.connector.RESTART_S", 0.05)
    monkeypatch.setattr("django_belay.storage.journal.rpc.connector.START_TIMEOUT_S", 600)
    with connect(journal) as client:
        insert(client)
    assert [process.pid for process in journal_connection.started_owners] == [journal.find_owner()]


def test_owner_that_starts_late_does_not_replace_a_moved_store(journal: JournalDirectory) -> None:
    """A second owner starts if the first one's client exits before it is ready."""
    with connect(journal) as client:
        insert(client)
    journal_connection.start_detached(conf.get().journal)
    late = journal_connection.started_owners[-1]
    late.send_signal(signal.SIGSTOP)
    journal.store.rename(journal.directory / "store.old")
    late.send_signal(signal.SIGCONT)
    wait_until(lambda: late.poll() is not None or journal.store.exists())
    assert not journal.store.exists()
    assert "store does not exist" in journal.log.read_text()


def test_serve_reports_a_missing_store_that_it_may_not_create(journal: JournalDirectory) -> None:
    command = [sys.executable, "-m", "django", "belay_journal", "serve", "--no-create", "--format=json"]
    done = subprocess.run(command, env=child_environment(), capture_output=True, timeout=60)
    assert (done.returncode, json.loads(done.stdout)["refusal"]) == (1, "enoent")
    assert not journal.store.exists()
