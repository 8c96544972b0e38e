"""What happens to jobs when a project's database is deleted, replaced, flushed or moved."""

import re
import shutil
import sqlite3
from contextlib import closing

import pytest

from tests.integration.workers import stop_owner
from tests.projects.default_journal_helpers import SQLITE
from tests.projects.project import Project

JOBS = """
    from concurrent.futures import ThreadPoolExecutor

    @job
    def touch(label: str):
        query("SELECT count(*) FROM django_migrations")
        note(label)

    def query_late():
        note("started")
        wait_for("go")
        try:
            query("SELECT count(*) FROM django_migrations")
            note("reached the new database")
        except Exception as error:
            note(type(error).__name__)

    @job
    def late():
        # Discarding the job interrupts it, but not another thread.
        with ThreadPoolExecutor() as pool:
            pool.submit(query_late)
"""
SETTINGS = """
    INSTALLED_APPS += ["django.contrib.contenttypes"]
    BELAY["SHUTDOWN_GRACE"] = 120
"""
DISCARD, KEEP = "belay_journal adopt --discard-jobs", "belay_journal adopt --keep-jobs"


@pytest.fixture
def sqlite(tmp_path):
    project = Project(tmp_path, database={})
    project.create(JOBS, SETTINGS + SQLITE)
    yield project
    project.close()
    stop_owner(tmp_path / "db.sqlite3.belay")


def recreate(project):
    (project.path / "db.sqlite3").unlink()
    return project.manage("migrate").stderr


def test_old_jobs_wait_for_a_decision(sqlite):
    sqlite.python("touch.enqueue('old')")
    warning = recreate(sqlite)
    assert DISCARD in warning
    assert KEEP in warning
    for command in (["belay_worker", "--until-empty"], ["belay_enqueue", "shop.late"]):
        done = sqlite.manage(*command, check=False)
        assert done.returncode == 1
        assert KEEP in done.stderr
        assert "Traceback" not in done.stderr
    assert sqlite.notes() == []
    sqlite.manage(*KEEP.split())
    assert "cancelled: 0" in sqlite.manage(*DISCARD.split()).stdout  # The jobs now belong here.
    sqlite.work()
    assert sqlite.notes() == ["old"]
    assert "journal" not in recreate(sqlite)


def test_running_worker_keeps_old_jobs_from_the_new_database(sqlite):
    sqlite.python("late.enqueue(); touch.using(queue='other').enqueue('old')")
    sqlite.start_worker("--queue", "default")
    sqlite.until(sqlite.notes)
    recreate(sqlite)
    sqlite.until(lambda: DISCARD in sqlite.log())
    assert "cancelled: 2" in sqlite.manage(*DISCARD.split()).stdout
    sqlite.write("go")
    sqlite.python("touch.enqueue('new')")
    sqlite.until(lambda: len(sqlite.notes()) == 3)
    assert sorted(sqlite.notes()) == ["Unavailable", "new", "started"]
    assert sqlite.jobs()[1]["state"] == "cancelled"


def test_journal_follows_its_database(sqlite, tmp_path_factory):
    database, journal = sqlite.path / "db.sqlite3", sqlite.path / "db.sqlite3.belay"
    sqlite.python("touch.enqueue('old')")
    # The journal of an earlier release, and a worker that starts before migrate.
    (journal / "database.id").unlink()
    database.unlink()
    sqlite.work("--queue", "other")
    assert "journal" not in sqlite.manage("migrate", "contenttypes").stderr
    with closing(sqlite3.connect(database)) as connection:
        backup = "\n".join(connection.iterdump())
    sqlite.python("""
        from django.core.management import call_command
        query("PRAGMA journal_mode=wal")
        call_command("migrate")
        query("VACUUM")
        touch.enqueue("vacuumed")
        query("PRAGMA journal_mode=delete")
        query("BEGIN EXCLUSIVE")
        touch.enqueue("locked")
    """)
    assert KEEP in recreate(sqlite)
    # Restore it elsewhere. If the owner is reading the old file, SQLite deletes the new one's rollback journal.
    restored = sqlite.path / "restored.sqlite3"
    with closing(sqlite3.connect(restored)) as connection:
        connection.executescript(backup)
    restored.replace(database)
    stop_owner(journal)
    copy = Project(tmp_path_factory.mktemp("copy ?#é"), database={})
    shutil.copytree(sqlite.path, copy.path, dirs_exist_ok=True)
    copy.work()
    assert "locked" not in copy.notes()  # It is newer than the backup.
    copy.manage(*KEEP.split())
    copy.work()
    stop_owner(copy.path / "db.sqlite3.belay")
    assert sorted(copy.notes()) == ["locked", "old", "vacuumed"]


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_flush_names_a_command_that_cancels_unfinished_jobs(project):
    project.create(JOBS, SETTINGS)
    project.python("touch.enqueue('old')")
    [command] = re.findall(r"'manage.py (.*)'", project.manage("flush", "--noinput").stderr)
    project.manage(*command.split())
    assert "not flushed" not in project.manage("flush", "--noinput").stderr


def test_check_reports_jobs_left_behind_by_a_move_to_postgresql(project):
    def is_reported():
        project.create(JOBS, SETTINGS, migrate=False)
        return "belay.W030" in project.manage("check").stderr

    journal = project.path / "db.sqlite3.belay"
    project.create(JOBS, SETTINGS + SQLITE, migrate=False)
    project.python("touch.enqueue('old')")
    stop_owner(journal)
    assert is_reported()
    project.create(JOBS, SETTINGS + SQLITE)
    project.work()
    assert not is_reported()
    # Without an owner, the index is not updated.
    project.create(JOBS, SETTINGS + SQLITE, migrate=False)
    project.python("sys.modules['uwsgi'] = sys; touch.enqueue('new')")
    assert is_reported()


def test_hint_moves_jobs_left_behind_while_postgresql_is_in_use(project):
    project.create(JOBS, SETTINGS + SQLITE)
    project.python("touch.enqueue('old')")
    project.create(JOBS, SETTINGS)
    project.python("late.enqueue()")
    project.start_worker()
    project.until(lambda: project.notes() == ["started"])
    export, load = re.findall(r"'manage.py (belay_journal .*?)'", project.manage("check").stderr)
    project.create(JOBS, SETTINGS + SQLITE, migrate=False)
    project.manage(*export.split())
    project.create(JOBS, SETTINGS, migrate=False)
    with project.connect() as request, request.transaction():
        request.execute("LOCK belay_jobs IN ROW EXCLUSIVE MODE")  # As an uncommitted enqueue does.
        project.manage(*load.split())
    project.until(lambda: project.notes() == ["started", "old"])
    project.write("go")
    shutil.rmtree(project.path / "db.sqlite3.belay")
    assert "belay.W030" not in project.manage("check").stderr


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_parallel_tests_leave_no_temporary_journal(tmp_path, start_method):
    project = Project(tmp_path, database={})
    settings = f"    import multiprocessing; multiprocessing.set_start_method({start_method!r}, force=True)"
    project.create(JOBS, SQLITE + settings, migrate=False)
    project.write(
        "shop/tests.py",
        """
        from unittest import expectedFailure
        from django.test import TestCase
        from shop.jobs import *

        class Terminated(TestCase):
            def test(self):
                touch.enqueue("test")
                note(os.listdir("tmp"))
                Path("noted").touch()  # "notes" exists before it is written.
                wait_for("never")

        class Failing(TestCase):
            @expectedFailure
            def test(self):
                touch.enqueue("test")
                wait_for("noted")
        """,
    )
    (tmp_path / "tmp").mkdir()
    project.environment["TMPDIR"] = str(tmp_path / "tmp")
    assert "unexpected success" in project.manage("test", "--parallel=2", "--failfast", check=False).stderr
    assert "belay-journal-" in project.notes()[0]
    assert not list(tmp_path.glob("tmp/belay-*"))
