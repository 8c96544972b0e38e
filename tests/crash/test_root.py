"""Whatever root does with a journal, the user that its data belongs to can still use it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from django.core.management import call_command

from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.rollups import JournalRollups
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, ensure_store
from tests.prerequisites import ROOT

from .owner_faults_helpers import NOBODY, NOW, OPTIONS, as_nobody, needs_root
from .owners_helpers import add
from .waiting import wait_until

pytestmark = [needs_root, pytest.mark.merge]


@pytest.fixture
def data() -> Iterator[Path]:
    """A directory of the site's user, who cannot reach ``tmp_path``."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chown(path, NOBODY, NOBODY)
        yield Path(path)


def left_to_root(directory: Path) -> list[str]:
    names = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # A running owner creates and removes files.
            names += [str(path.relative_to(directory))] if path.lstat().st_uid == 0 else []
    return names


def manage(*arguments: object) -> None:
    call_command("belay_journal", *map(str, arguments), "--durability", "write", "--format", "json")


def test_owner_that_runs_as_root_serves_the_site_and_leaves_it_every_file(data: Path) -> None:
    journal = JournalDirectory(data / "var/belay")
    with journal.try_start_lock(), journal.importing():
        os.close(journal.open_log())
        journal.save_database_identity(frozenset({"identity"}))
        assert left_to_root(data) == []
    with Owner.open(journal, replace(OPTIONS, index=start_index, segment_bytes=4096), now=NOW) as owner:
        owner.start()
        while len(list(journal.store.rglob("*.tay"))) < 2:  # The writer process creates the second.
            add(owner.storage)
        JournalRollups(journal.directory).add([], writer="writer", batch=1, now=0)
        wait_until(journal.index.with_name("index.sqlite3-shm").exists)
        wait_until(lambda: not left_to_root(data))
        assert as_nobody(journal.directory, timeout_s=30.0)[0] == "no error"
    assert left_to_root(data) == []


def test_maintenance_commands(data: Path, tmp_path: Path) -> None:
    store, backup, catalog = data / "belay/store", tmp_path / "backup", tmp_path / "catalog"
    manage("init", store)
    manage("compact", store)
    manage("salvage", store, store.with_name("salvaged"))
    manage("backup", store, store.with_name("copy"), store.with_name("catalog"))
    manage("backup", store, backup, catalog)
    store.rename(store.with_name("store.old"))
    manage("restore", backup, store, data / "restored.json", "--verify", catalog)
    assert left_to_root(data) == []


def test_backup_is_not_disclosed_to_the_user_of_its_destination(data: Path, tmp_path: Path) -> None:
    manage("init", tmp_path / "store")
    manage("backup", tmp_path / "store", data / "backup", data / "catalog")
    assert {path.stat().st_uid for path in (data / "backup", *(data / "backup").rglob("*"))} == {0}


def test_default_journal_belongs_to_the_user_of_its_database(data: Path) -> None:
    (data / "db").touch()
    os.chown(data / "db", 12345, 12345)
    ensure_store(JournalDirectory(data / "db.belay"), OPTIONS, now=NOW)
    assert {path.stat().st_uid for path in data.rglob("*")} == {12345}


@pytest.mark.parametrize("name", ["store", "run"])
def test_unrelated_directory_does_not_decide_the_user_of_a_journal(data: Path, name: str) -> None:
    (data / name).mkdir()
    ensure_store(JournalDirectory(data / "var/belay"), OPTIONS, now=NOW)
    assert left_to_root(data) == [name]


def test_journal_that_root_already_has_stays_its_own(data: Path) -> None:
    """The store decides who the journal's user is, even after its directory has changed hands."""
    os.chown(data, 0, 0)
    ensure_store(journal := JournalDirectory(data), OPTIONS, now=NOW)
    os.chown(data, NOBODY, NOBODY)
    shutil.rmtree(journal.run)
    with closing(Owner.open(journal, replace(OPTIONS, index=start_index), now=NOW)) as owner:
        owner.start()
    assert {path.stat().st_uid for path in data.rglob("*")} == {0}


@pytest.mark.first_case
@pytest.mark.skipif(not shutil.which("setpriv"), reason="needs setpriv")
@pytest.mark.parametrize("capability", ["chown", "dac_override", "fowner"])
def test_root_without_a_capability_keeps_its_files(data: Path, capability: str) -> None:
    """For example, a container that runs as root, with a volume of another user."""
    drop = ["setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}"]
    if subprocess.run([*drop, "true"], capture_output=True).returncode:
        pytest.skip("cannot drop capabilities")
    data.chmod(0o777)
    code = (
        "import pathlib, sys\n"
        "from django_belay.storage.journal.rpc.directory import JournalDirectory\n"
        "JournalDirectory(pathlib.Path(sys.argv[1])).listen().close()"
    )
    subprocess.run([*drop, sys.executable, "-c", code, data / "belay"], cwd=ROOT, check=True)
    assert {path.lstat().st_uid for path in data.rglob("*")} == {0}
