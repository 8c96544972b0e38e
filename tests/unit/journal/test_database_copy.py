"""``belay_journal backup`` and ``restore`` with ``--with-database``."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError
from django.db import ConnectionHandler

from django_belay.conf import _default_journal
from django_belay.management import database_copy
from django_belay.management.commands.belay_journal import Command
from django_belay.storage.journal.files import backup, failpoints
from django_belay.storage.journal.files.ownership import acquire

from .test_command import FullDisk, run, run_json

STORE, WRITE = "journal/store", "--durability=write"
BACKUP = ("backup", STORE, "out/store", "out/catalog", "--with-database=out/db", WRITE)
RESTORE = ("restore", "out/store", STORE, "new.json", "--verify=out/catalog", "--with-database=out/db", WRITE)
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
both_modes = pytest.mark.parametrize("mode", ["wal", "delete"])


@pytest.fixture
def mode():
    return "wal"


@pytest.fixture
def use_databases(monkeypatch):
    def use(**databases):
        handler = ConnectionHandler({alias: dict(one) for alias, one in databases.items()})
        for module in (database_copy, _default_journal):
            monkeypatch.setattr(module, "connections", handler)

    return use


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch, settings, use_databases, mode):
    """Yield an open connection to a database with one row, which in WAL mode is only in the log."""
    monkeypatch.chdir(tmp_path)
    options = {"directory": os.path.realpath("journal"), "durability": "write"}
    settings.BELAY = {"STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}}
    use_databases(default=SQLITE)
    os.mkdir("journal")
    os.mkdir("out")
    run("init", STORE)
    with closing(sqlite3.connect("db", timeout=0, isolation_level=None)) as connection:
        connection.executescript(
            f"PRAGMA journal_mode = {mode}; PRAGMA synchronous = OFF; CREATE TABLE t AS SELECT zeroblob(50000)"
        )
        yield connection


def count(path):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("SELECT count(*) FROM t").fetchone()[0]


def try_write(connection):
    try:
        connection.execute("INSERT INTO t VALUES (1)")
    except sqlite3.OperationalError:
        return False
    return True


def move_aside(site):
    site.close()
    os.rename("db", "old")
    shutil.rmtree("journal")


@both_modes
def test_writers_wait_for_the_moment_and_without_wal_for_the_database(site, mode, monkeypatch):
    seen, open_live_files = {}, backup.open_live_files

    def pin(*arguments):
        seen["moment"] = try_write(site)
        return open_live_files(*arguments)

    def watch(unit="bytes"):
        def show(done, total):
            assert site.execute("SELECT count(*) FROM t").fetchall()
            acquire(STORE).release()  # An owner can start.
            seen.setdefault(unit, []).append(try_write(site))

        return show

    monkeypatch.setattr(backup, "open_live_files", pin)
    monkeypatch.setattr(database_copy, "_PAGES_PER_STEP", 4)
    monkeypatch.setattr(Command, "_copy_progress", staticmethod(watch))
    code, report = run_json(*BACKUP)
    assert (code, seen["moment"], set(seen["bytes"])) == (0, False, {True})
    assert seen["database bytes"] == [mode == "wal"] * 4
    assert ("hint" in report) == (mode != "wal")
    assert sorted(os.listdir("out")) == ["catalog", "db", "store"]
    assert count("out/db") == 1


@both_modes
def test_restore_recreates_both_privately(site, mode):
    umask = os.umask(0)
    try:
        run(*BACKUP)
        assert try_write(site)
        move_aside(site)
        assert run_json(*RESTORE)[0] == 0
    finally:
        os.umask(umask)
    assert [os.stat(path).st_mode & 0o777 for path in ("out/db", "db", "journal")] == [0o600, 0o600, 0o700]
    assert sorted(os.listdir("out")) == ["catalog", "db", "store"]
    assert count("db") == 1
    assert run_json("verify")[0] == 0
    assert not Path("journal/store.restored-at").exists()


@pytest.mark.parametrize("name", ["db", "db-wal", "db-shm", "db-journal"])
def test_nothing_is_overwritten_or_combined_with_a_stale_file(site, name):
    Path("out", name).write_text("old")
    assert run_json(*BACKUP)[1]["refusal"] == "destination_exists"
    assert os.listdir("out") == [name]
    Path("out", name).rename("stale")
    run(*BACKUP)
    move_aside(site)
    os.rename("stale", name)
    assert f"first move {os.path.abspath(name)}." in run_json(*RESTORE)[1]["message"]
    assert (Path(name).read_text(), os.path.exists(STORE)) == ("old", False)


@pytest.mark.parametrize("point", ["copy.file.write", "copy.database.rename", "copy.catalog.create"])
def test_failed_backup_leaves_no_database_and_no_catalog(site, point):
    with failpoints.arm(FullDisk(point)):
        assert run_json(*BACKUP)[1]["refusal"] == "enospc"
    assert [name for name in os.listdir("out") if "store" not in name] == []
    assert try_write(site)


@both_modes
def test_interrupted_backup_leaves_nothing(site, monkeypatch):
    def interrupt(done, total):
        assert all(name.startswith(".") for name in os.listdir("out"))  # This is what a kill would leave.
        raise KeyboardInterrupt

    monkeypatch.setattr(Command, "_copy_progress", lambda *_: interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(*BACKUP)
    assert os.listdir("out") == []
    assert try_write(site)


def test_long_transaction_fails_the_backup(site, monkeypatch):
    monkeypatch.setattr(database_copy, "LOCK_TIMEOUT_S", 0.01)
    site.execute("BEGIN IMMEDIATE")
    assert run_json(*BACKUP)[1]["refusal"] == "database_locked"
    assert os.listdir("out") == []


@pytest.mark.parametrize("size", [0, 8192])
def test_truncated_database_is_not_restored(site, size):
    run(*BACKUP)
    move_aside(site)
    os.truncate("out/db", size)
    assert run_json(*RESTORE)[1]["refusal"] in ("database_damaged", "database_copy_failed")
    assert not any(map(os.path.exists, ("db", STORE)))


@pytest.mark.parametrize("path", ["out/catalog", "out/store", "out/store/db", f"{STORE}/db"])
def test_database_needs_its_own_path(path):
    assert run_json(*BACKUP, f"--with-database={path}")[1]["refusal"] == "overlapping_paths"


@pytest.mark.parametrize(
    ("database", "message"),
    [
        ({"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}, "needs SQLite.*uses PostgreSQL"),
        ({**SQLITE, "NAME": ":memory:"}, "is in memory"),
        ({**SQLITE, "NAME": "missing"}, "does not exist"),
        ({**SQLITE, "NAME": __file__}, "not a database"),
    ],
    ids=["server", "memory", "missing", "text"],
)
def test_database_must_be_a_sqlite_file(use_databases, database, message):
    use_databases(default=database)
    with pytest.raises(CommandError, match=message):
        run(*BACKUP)
    assert (os.listdir("out"), os.path.exists("missing")) == ([], False)


def test_store_must_be_the_projects(settings):
    run("init", "other", WRITE)
    with pytest.raises(CommandError, match="needs this project's store"):
        run("backup", "other", *BACKUP[2:])
    settings.BELAY = {"STORAGE": {"BACKEND": "django_belay.storage.postgres"}}
    with pytest.raises(CommandError, match="needs the journal backend"):
        run(*BACKUP)


def test_other_databases_are_listed(use_databases):
    use_databases(default=SQLITE, same_file=SQLITE, reports={**SQLITE, "NAME": "reports"})
    assert run_json(*BACKUP)[1]["databases_not_copied"] == ["reports"]
