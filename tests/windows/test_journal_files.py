"""The journal's files on Windows."""

import os
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from django_belay._platform import files
from django_belay.contract.job import NewJob
from django_belay.exceptions import CorruptRecord, JournalError, JournalFull, JournalLocked
from django_belay.management.journal_access import recover_journal
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.backup import CopyOptions, backup
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.index import indexer
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.store import JournalStore

from .project import only_sqlite, only_wine, until

TEXT = "Zoë\n\r\n\x1a"  # Text mode would translate the line breaks, and stop reading at Ctrl-Z.
APPEND = """\
import os, sys
from datetime import UTC, datetime
from django_belay.contract.job import NewJob
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.store.store import JournalStore
options = JournalOptions(durability="write", rotation_target_bytes=30_000)
store = JournalStore(open_journal(sys.argv[1], options), now=datetime.now(UTC))
print(os.getpid(), flush=True)
while True:
    jobs = store.insert_jobs([NewJob(kind="k", input={"text": "x" * 1500})] * 3, now=datetime.now(UTC))
    print(*(job.job_id for job in jobs), flush=True)
"""


@pytest.fixture(autouse=True)
def _strict_renames(monkeypatch):
    """Fail if a directory is renamed while something in it is open, which only Wine allows."""
    move = files._move

    def checked_move(old, new, flags):
        for fd in range(3, 64) if os.path.isdir(old) else ():
            with suppress(OSError):
                assert not files._path(fd).startswith(old + os.sep)
        move(old, new, flags)

    monkeypatch.setattr(files, "_move", checked_move)


@pytest.fixture
def journal(tmp_path):
    journal = JournalDirectory(tmp_path / "Zoë j")
    journal.create_store(now_ms=1, retention=INFINITY, validated_filesystem=True)
    return journal


@contextmanager
def opened(journal, **options):
    options = JournalOptions(validated_filesystem=True, rotation_target_bytes=4096, **options)
    with closing(JournalStore(open_journal(str(journal.store), options), now=datetime.now(UTC))) as store:
        yield store


def insert(store):
    return store.insert_jobs([NewJob(kind="k", input={"text": TEXT * 80})], now=datetime.now(UTC))[0].job_id


def read_tree(root):
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def tear(journal):
    with max(journal.store.glob("epochs/e-*/segments/*.tay")).open("ab") as segment:
        segment.write(b"TAY")


def test_locks_exclude_each_other_but_not_reads_or_writes(tmp_path):
    path = tmp_path / "lock"
    with ThreadPoolExecutor() as pool, path.open("w+b") as first, path.open("r+b") as second:
        one, other = first.fileno(), second.fileno()
        files.lock(one, shared=True)
        files.lock(other, shared=True, wait=False)
        files.unlock(other)
        with pytest.raises(BlockingIOError):
            files.lock(other, wait=False)
        assert files.pwrite(other, b"a\n\x1a", 1) == 3
        assert (files.pread(one, 9, 0), files.pread(one, 9, 4)) == (b"\0a\n\x1a", b"")
        waiting = pool.submit(files.lock, other)
        with pytest.raises(TimeoutError):
            waiting.result(0.2)
        first.close()
        waiting.result()


def test_rename_waits_for_a_reader(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.write_text("text")
    with ThreadPoolExecutor() as pool, old.open():
        waiting = pool.submit(files.replace, old, new)
        with pytest.raises(TimeoutError):
            waiting.result(0.2)
    waiting.result()
    assert new.read_text() == "text"


def test_jobs_survive_rotation_and_compaction(journal):
    with opened(journal) as store:
        ids = [insert(store) for _ in range(20)]
        assert store.journal.tail.written.segment_id > 2
        for _ in range(2):
            report = compact(
                store.journal, now_ms=2, retention=INFINITY, throttle=lambda _: ids.append(insert(store))
            )
            assert report.reclaimed
            assert report.caught_up_records
        with pytest.raises(JournalError, match="candidate_limit"):
            compact(store.journal, now_ms=2, retention=INFINITY, candidate_limit=1)
        assert len(os.listdir(journal.store / "epochs")) == 1
        store.journal.recheck()
    with opened(journal) as store:
        assert {store.get_job(job_id).input["text"] for job_id in ids} == {TEXT * 80}
    assert sorted(os.listdir(journal.directory)) == [".gitignore", "run", "store"]


def test_full_disk_rejects_new_jobs(journal):
    with opened(journal, reserve_bytes=2**60) as store, pytest.raises(JournalFull):
        insert(store)


def test_missing_drive_is_reported():
    drive = next(f"{letter}:\\" for letter in "QRSTUV" if not os.path.exists(f"{letter}:\\"))
    with pytest.raises(JournalError, match="enoent"):
        create_store(f"{drive}store", now_ms=1, retention=INFINITY)


def test_killed_owner_loses_no_acknowledged_job(journal):
    ids = []
    for batches in (1, 7, 30):
        command = [sys.executable, "-Pc", APPEND, journal.store]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            pid = int(process.stdout.readline())
            try:
                with pytest.raises(JournalLocked), opened(journal):
                    pass
                output = b"".join(process.stdout.readline() for _ in range(batches))
            finally:
                os.kill(pid, 9)
            ids += map(int, (output + process.stdout.read()).split())
        assert journal.is_dedicated()  # The projection's file is left behind.
        with opened(journal, lock_wait_s=30) as store:
            assert all(store.get_job(job_id) for job_id in ids)
    assert len(ids) >= 3 * 38


def test_interrupted_write_is_dropped(journal):
    with opened(journal) as store:
        job_id = insert(store)
    tear(journal)
    original = read_tree(journal.store)
    with pytest.raises(CorruptRecord, match="salvage --replace"), opened(journal):
        pass
    assert read_tree(Path(recover_journal(journal, None)["original"])) == original
    assert len(os.listdir(journal.store / "epochs")) == 1
    with opened(journal) as store:
        assert store.get_job(job_id)


def test_interrupted_replacement_can_be_repeated(journal, tmp_path):
    with opened(journal) as store:
        job_id = insert(store)
    tear(journal)
    for point in ("original.rename", "generation.rename", "current.rename", "current.fsync_dir"):
        copy = JournalDirectory(
            shutil.copytree(journal.directory, tmp_path / point, copy_function=shutil.copy)
        )

        def interrupt(name, point=point):
            if name == f"replace.{point}":
                raise KeyboardInterrupt

        with failpoints.arm(SimpleNamespace(before=interrupt, after=id)), pytest.raises(KeyboardInterrupt):
            recover_journal(copy, None)
        recover_journal(copy, None)
        with opened(copy) as store:
            assert store.get_job(job_id)


def test_backup_needs_a_store_that_is_not_in_use(journal, tmp_path):
    paths = str(journal.store), str(tmp_path / "copy"), str(tmp_path / "copy.json")
    with opened(journal), pytest.raises(JournalLocked, match=r"cannot be backed up on Windows.*Stop all"):
        backup(*paths, CopyOptions(validated_filesystem=True))
    assert list(tmp_path.iterdir()) == [journal.directory]
    backup(*paths, CopyOptions(validated_filesystem=True))
    assert read_tree(tmp_path / "copy") == read_tree(journal.store)


def test_index_is_rebuilt_while_a_reader_has_it_open(journal, caplog):
    def count_jobs():
        with suppress(sqlite3.OperationalError):
            return reader.execute("SELECT count(*) FROM belay_jobs").fetchone()[0]

    with opened(journal) as store, closing(indexer.start_index(store, journal.index)):
        insert(store)
        until(Path(f"{journal.index}-wal").exists)
        with closing(sqlite3.connect(journal.index, isolation_level=None)) as reader:
            until(lambda: count_jobs() == 1 and not store.index_lag())
            reader.execute("DELETE FROM belay_jobs")
            until(lambda: count_jobs() == 1)
    assert caplog.text.count("WARNING") == 1


@only_sqlite
def test_projects_tests_roll_back_and_leave_no_files(project, tmp_path):
    project.environment["TMPDIR"] = str(tmp_path)
    project.create("@job\ndef double(n):\n    return 2 * n", migrate=False)
    project.write(
        "shop/tests.py",
        """
        from django.test import TestCase
        from django_belay.models import Job
        from django_belay.testing import drain
        from shop.jobs import double

        class Jobs(TestCase):
            databases = "__all__"

            @classmethod
            def setUpTestData(cls):
                double.enqueue(1)

            def test_one(self):
                handle = double.enqueue(2)
                drain()
                self.assertEqual((handle.result(), Job.objects.count()), (4, 2))

            test_two = test_one
        """,
    )
    assert "Ran 2 tests" in project.manage("test")
    assert list(tmp_path.rglob("*")) == []


@only_wine
@only_sqlite
def test_journals_and_backups_move_between_windows_and_linux(project):
    project.create(
        f"""
        from django.core.management import call_command
        from django_belay.conf._default_journal import sqlite_file

        @job
        def echo(text):
            return text

        def visit(number):
            assert sqlite_file() == os.path.abspath("db.sqlite3")
            for earlier in Path("notes").read_text().split() if number else ():
                assert get_job(int(earlier)).job.input == {{"text": {TEXT!a}}}
            note(echo.enqueue({TEXT!a}).id)

        def maintain(number):
            def run(*arguments):
                call_command("belay_journal", *arguments, "--validated-filesystem")

            run("backup", "db.sqlite3.belay/store", f"b{{number}}", f"b{{number}}.json", f"--with-database=b{{number}}.db")
            run("compact")
            run("salvage", f"b{{number}}", f"s{{number}}")
            if number:
                run("restore", f"b{{number - 1}}", f"r{{number}}", f"r{{number}}.json", f"--verify=b{{number - 1}}.json")
        """,
        settings="""
        DATABASES["default"]["NAME"] = (BASE_DIR / "db.sqlite3").as_uri()
        options = {"directory": BASE_DIR / "db.sqlite3.belay", "auto_serve": False, "durability": "write"}
        BELAY["STORAGE"] = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        """,
        migrate=False,
    )
    project.manage_on_linux("migrate")
    for number, python in enumerate((project.python_on_linux, project.python, project.python_on_linux)):
        python(f"visit({number}); maintain({number})")
    assert len(project.notes()) == 3
