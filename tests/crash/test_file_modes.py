"""Journal files contain job inputs and results, so they must be private regardless of the umask."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from django.core.management import call_command

from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus
from tests.prerequisites import ROOT

from .owners_helpers import add
from .waiting import wait_until

pytestmark = pytest.mark.merge

MANAGE = """
import sys
from django.conf import settings
from django.core.management import execute_from_command_line

options = {"directory": sys.argv[-1], "durability": "write"}
settings.configure(
    INSTALLED_APPS=["django_belay"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    BELAY={"STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}},
)
execute_from_command_line()
"""


def open_to_others(path: Path) -> list[str]:
    """Return the paths under a directory that other users can access."""
    modes = []
    for entry in path.rglob("*"):
        with suppress(FileNotFoundError):  # A running owner creates and removes files.
            modes.append((entry, entry.lstat().st_mode))
    assert modes
    return sorted(f"{stat.filemode(mode)} {entry.relative_to(path)}" for entry, mode in modes if mode & 0o077)


@contextmanager
def serving(directory: Path) -> Iterator[None]:
    """Run ``belay_journal serve`` in a subprocess."""
    command = [sys.executable, "-c", MANAGE, "belay_journal", "serve", str(directory)]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            wait_until(JournalDirectory(directory).has_owner)
            yield
        finally:
            process.terminate()


@pytest.fixture(params=[0o000, 0o022])
def _umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("_umask")
def test_journal_and_backup_files_are_private(tmp_path: Path) -> None:
    directory = tmp_path / "belay"
    directory.mkdir(mode=0o755)  # The parent directory is not private.
    journal_dir = JournalDirectory(directory)
    os.close(journal_dir.open_log())
    with (
        serving(directory),
        closing(RemoteStore(Connector(journal_dir, start=None), timeout_s=30.0)) as store,
    ):
        add(store)
        wait_until(lambda: journal_dir.index.exists() and journal_dir.index.stat().st_size > 0)
        assert open_to_others(directory) == []
    assert open_to_others(directory) == []
    copies = tmp_path / "copies"
    copies.mkdir()
    paths = [str(directory / "store"), str(copies / "store"), str(copies / "catalog")]
    call_command("belay_journal", "backup", *paths, "--durability", "write", "--format", "json")
    assert open_to_others(copies) == []


@pytest.mark.usefixtures("_umask")
def test_startup_status_is_private(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path)
    journal_dir.prepare()
    status = StartupStatus(journal_dir)
    status.publish("recovering")
    try:
        assert open_to_others(tmp_path) == []
    finally:
        status.clear()
