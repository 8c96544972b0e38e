"""``belay_journal backup`` and ``restore`` with ``--with-database``."""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError
from django.db import ConnectionHandler
from django.db.backends.signals import connection_created

from django_belay.conf import _default_journal
from django_belay.management import database_copy
from django_belay.management.commands.belay_journal import Command
from django_belay.storage.journal.files import backup, failpoints
from django_belay.storage.journal.files.ownership import acquire
from tests.compat.previous import MissingCommit, extract
from tests.prerequisites import missing_tool

from .command_helpers import FullDisk, run, run_json

STORE, WRITE = "journal/store", "--durability=write"
BACKUP = ("backup", STORE, "out/store", "out/catalog", "--with-database=out/db", WRITE)
RESTORE = ("restore", "out/store", STORE, "new.json", "--verify=out/catalog", "--with-database=out/db", WRITE)
#: The first release with --with-database. Its catalogs list no database.
RELEASE_1_3 = "5fcda068"
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
GENERATED = "(a, b TEXT NOT NULL AS (twice(a)) VIRTUAL)"
COLLATED = "(a TEXT COLLATE backward UNIQUE)"
both_modes = pytest.mark.parametrize("mode", ["wal", "delete"])


@pytest.fixture
def mode():
    return "wal"


@pytest.fixture
def use_databases(monkeypatch, django_db_blocker):
    def use(**databases):
        handler = ConnectionHandler({alias: dict(one) for alias, one in databases.items()})
        for module in (database_copy, _default_journal):
            monkeypatch.setattr(module, "connections", handler)

    with django_db_blocker.unblock():
        yield use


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


def read_mode(path):
    return os.stat(path).st_mode & 0o777


def set_recovery_point(value="catalog_history_only"):
    """Edit the catalog. By default, make it one that lists no database, like those of 1.3."""
    catalog = Path("out/catalog")
    catalog.write_text(json.dumps({**json.loads(catalog.read_text()), "source_rpo": value}))


def add_project_table(site, definition):
    """Add a table that needs a function or a collation of the project."""
    site.create_function("twice", 1, lambda value: value * 2, deterministic=True)
    site.create_collation("backward", lambda one, other: (one < other) - (one > other))
    site.executescript(f"CREATE TABLE own {definition}; INSERT INTO own (a) VALUES ('x')")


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
@pytest.mark.parametrize("permissions", [0o600, 0o664])
def test_backup_is_private_and_restore_keeps_the_mode(site, mode, permissions):
    os.chmod("db", permissions)
    umask = os.umask(0)
    try:
        run(*BACKUP)
        assert try_write(site)
        move_aside(site)
        code, report = run_json(*RESTORE)
    finally:
        os.umask(umask)
    assert (code, "hint" in report) == (0, False)
    assert [read_mode(path) for path in ("out/db", "db", "journal")] == [0o600, permissions, 0o700]
    with closing(sqlite3.connect("db")) as restored:
        assert restored.execute("PRAGMA journal_mode").fetchall() == [(mode,)]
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


@pytest.mark.parametrize("definition", ["(a)", GENERATED, COLLATED])
@pytest.mark.parametrize("damage", ["empty", "truncated", "header", "page"])
def test_damaged_database_is_not_restored(site, definition, damage):
    add_project_table(site, definition)
    run(*BACKUP)
    move_aside(site)
    data = Path("out/db").read_bytes()
    damaged = {
        "empty": b"",
        "truncated": data[:8192],
        "header": bytes(16) + data[16:],
        "page": data[:4096] + bytes(4096) + data[8192:],
    }
    Path("out/db").write_bytes(damaged[damage])
    assert run_json(*RESTORE)[1]["refusal"] == "database_mismatch"
    set_recovery_point()
    report = run_json(*RESTORE)[1]
    assert (report["refusal"], "free space" in report["message"]) == ("database_damaged", False)
    assert not any(map(os.path.exists, ("db", STORE)))


@pytest.mark.parametrize(
    "definition", [GENERATED, COLLATED, "(a TEXT COLLATE backward PRIMARY KEY) WITHOUT ROWID"]
)
@pytest.mark.parametrize("is_listed", [True, False])
def test_restore_needs_no_function_or_collation_of_the_project(site, definition, is_listed):
    add_project_table(site, definition)
    run(*BACKUP)
    move_aside(site)
    if not is_listed:
        set_recovery_point()
    code, report = run_json(*RESTORE)
    assert (code, report.get("tables_not_checked")) == (0, None if is_listed else ["own"])
    assert count("db") == 1


def test_database_of_another_backup_is_not_restored(site):
    run(*BACKUP)
    assert try_write(site)
    run("backup", STORE, "later", "later.json", "--with-database=later.db", WRITE)
    move_aside(site)
    assert run_json(*RESTORE, "--with-database=later.db")[1]["refusal"] == "database_mismatch"
    assert (os.listdir("journal").count("store"), list(Path().glob("*db*"))) == (0, [Path("later.db")])
    assert run_json(*RESTORE)[0] == 0


@pytest.mark.parametrize("entry", [None, {"sha256": 1, "mode": 0o600}, {"sha256": "", "mode": 0o4755}])
def test_invalid_entry_for_the_database_is_rejected(site, entry):
    run(*BACKUP)
    move_aside(site)
    set_recovery_point({"database": entry})
    assert run_json(*RESTORE)[1]["refusal"] == "invalid_catalog"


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


def test_attached_databases_are_listed(use_databases):
    def attach(connection, **_):
        connection.cursor().execute("ATTACH 'by_receiver' AS b")

    options = {"init_command": "ATTACH 'by_setting' AS a; ATTACH ':memory:' AS m"}
    use_databases(default={**SQLITE, "OPTIONS": options})
    connection_created.connect(attach)
    try:
        report = run_json(*BACKUP)[1]
    finally:
        connection_created.disconnect(attach)
    assert report["attached_databases_not_copied"] == [
        os.path.realpath(f"by_{one}") for one in ("receiver", "setting")
    ]


def test_backup_succeeds_if_the_project_cannot_connect(use_databases):
    use_databases(default={**SQLITE, "OPTIONS": {"init_command": "ATTACH 'missing/file' AS a"}})
    code, report = run_json(*BACKUP)
    assert (code, "missing/file" in report["attached_databases_not_listed"]) == (0, True)


@pytest.fixture
def run_1_3(tmp_path_factory, pytestconfig, settings):
    try:
        source = extract(RELEASE_1_3, tmp_path_factory.mktemp("release"))
    except MissingCommit as error:
        missing_tool(pytestconfig, str(error))
    (source / "old_settings.py").write_text(
        f"INSTALLED_APPS = ['django_belay']; DATABASES = {{'default': {SQLITE}}}; BELAY = {settings.BELAY}"
    )
    command = [sys.executable, "-m", "django", "belay_journal"]
    environment = {**os.environ, "PYTHONPATH": str(source), "DJANGO_SETTINGS_MODULE": "old_settings"}
    return lambda *arguments: subprocess.run([*command, *arguments], env=environment, check=True)


@pytest.mark.release
@pytest.mark.parametrize("definition", ["(a)", GENERATED, COLLATED])
def test_backup_of_1_3_is_restored(site, run_1_3, definition):
    add_project_table(site, definition)
    run_1_3(*BACKUP)
    move_aside(site)
    code, report = run_json(*RESTORE)
    assert (code, count("db"), read_mode("db")) == (0, 1, 0o600)
    assert "lists no database" in report["hint"]
