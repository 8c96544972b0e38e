"""Whatever the umask, what a journal writes is for its user alone: inputs and results are in all of it."""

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
from django_belay.storage.journal.rpc.directory import JournalDirectory

from .owners import ROOT
from .test_owners import add, until


def open_to_others(path: Path) -> list[str]:
    """Files and directories below that others may read, write or enter."""
    found = []
    for one in path.rglob("*"):
        with suppress(FileNotFoundError):  # an owner that works makes and removes some
            found.append((one, one.lstat().st_mode))
    assert found
    return sorted(f"{stat.filemode(mode)} {one.relative_to(path)}" for one, mode in found if mode & 0o077)


@contextmanager
def serving(directory: Path) -> Iterator[None]:
    """``belay_journal serve`` as a process of its own."""
    command = [sys.executable, "-m", "django", "belay_journal", "serve", str(directory)]
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings", "BELAY_TEST_STORAGE": "journal"}
    with subprocess.Popen(command, cwd=ROOT, env={**environment, "PYTHONPATH": str(ROOT)}) as process:
        try:
            until(JournalDirectory(directory).has_owner)
            yield
        finally:
            process.terminate()


@pytest.fixture(params=[0o000, 0o022])
def _umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("_umask")
def test_a_journal_and_its_copies_are_for_one_user(tmp_path: Path) -> None:
    directory = tmp_path / "belay"
    directory.mkdir(mode=0o755)  # by somebody who did not think of it
    place = JournalDirectory(directory)
    os.close(place.open_log())
    with serving(directory), closing(RemoteStore(Connector(place, start=None), timeout_s=30.0)) as store:
        add(store)
        until(lambda: place.index.exists() and place.index.stat().st_size > 0)
        assert open_to_others(directory) == []
    assert open_to_others(directory) == []
    copies = tmp_path / "copies"
    copies.mkdir()
    paths = [str(directory / "store"), str(copies / "store"), str(copies / "catalog")]
    call_command("belay_journal", "backup", *paths, "--durability", "write", "--format", "json")
    assert open_to_others(copies) == []
