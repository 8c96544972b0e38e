"""``belay_journal salvage --replace``."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError

from django_belay import conf
from django_belay.exceptions import CorruptRecord, JournalLocked
from django_belay.management import journal_access
from django_belay.management.journal_access import recover_journal
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.replacement import replace_store
from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from tests.unit.journal.command_helpers import run, run_json

from .failpoints_helpers import read_tree
from .power_cut import VARIANTS, Disk, Recorder
from .replace_helpers import insert, now
from .waiting import wait_until

pytestmark = pytest.mark.merge

OPTIONS = OwnerOptions(durability="write", segment_bytes=4096)
REPLACE = ("salvage", "--replace")
JOBS = 12
Damage = Callable[[bytes], bytes]


@pytest.fixture
def journal(tmp_path: Path, settings: Any) -> JournalDirectory:
    """The configured journal. It has several segments, and several jobs in the last."""
    journal = JournalDirectory(tmp_path / "belay")
    options = {"directory": journal.directory, "durability": "write"}
    settings.BELAY = {"STORAGE": {"BACKEND": conf.JOURNAL, "OPTIONS": options}}
    with Owner.open(journal, OPTIONS, now=now()) as owner:
        for _ in range(JOBS):
            insert(owner.storage)
    assert len(segments(journal)) > 1
    assert segments(journal)[-1].stat().st_size > 2048
    return journal


def segments(journal: JournalDirectory) -> list[Path]:
    return sorted(journal.store.glob("epochs/e-*/segments/*.tay"))


def damage(journal: JournalDirectory, change: Damage = lambda data: data[:-7], index: int = -1) -> None:
    path = segments(journal)[index]
    path.write_bytes(change(path.read_bytes()))


def count_jobs(journal: JournalDirectory) -> int:
    with Owner.open(journal, OPTIONS, now=now()) as owner:
        return sum(row.ready for row in owner.storage.queue_stats(now=now()))


def contents(root: Path) -> dict[Path, bytes | None]:
    return {path.relative_to(root): data for path, data in read_tree(root).items()}


def rotate(journal: JournalDirectory) -> None:
    with Owner.open(journal, OPTIONS, now=now()) as owner:
        owner.storage.journal.tail.rotate()


@pytest.mark.parametrize(
    ("where", "change", "lost"),
    [
        ("record", lambda data: data[:-7], 1),
        ("record", lambda data: data + bytes(10_000), 0),
        ("record", lambda data: data[:-100] + bytes(4096), 1),
        ("header", lambda data: data[:20], 0),
        ("header", lambda data: bytes(len(data)), 0),
        ("footer", lambda data: data[:-7], 0),
        ("footer", lambda data: data[:-60] + bytes(60), 0),
    ],
)
def test_interrupted_write_is_dropped(
    journal: JournalDirectory, where: str, change: Damage, lost: int
) -> None:
    if where != "record":
        rotate(journal)
    if where == "footer":
        segments(journal)[-1].unlink()
    damage(journal, change)
    (journal.directory / "history.sqlite3").write_text("kept")
    journal.store.chmod(0o750)
    original = contents(journal.store)
    with pytest.raises(CorruptRecord, match="`belay_journal salvage --replace`"):
        count_jobs(journal)

    code, report = run_json(*REPLACE)

    assert (code, report["replaced"]) == (0, True)
    assert contents(Path(report["original"])) == original
    assert count_jobs(journal) == JOBS - lost
    assert journal.store.stat().st_mode & 0o777 == 0o750
    assert (journal.directory / "history.sqlite3").read_text() == "kept"


@pytest.mark.parametrize(
    ("change", "index"),
    [
        (lambda data: data[:-20] + b"?" + data[-19:], -1),
        (lambda data: data[:512] + bytes(512) + data[1024:], -1),
        (lambda data: data + b"garbage", -1),
        (lambda data: bytes(len(data)), -1),
        (lambda data: b"", -1),
        (lambda data: data[:-7], 0),
    ],
    ids=["changed byte", "zeros before intact records", "garbage", "all zeros", "empty", "earlier segment"],
)
def test_other_damage_is_rejected(journal: JournalDirectory, change: Damage, index: int) -> None:
    damage(journal, change, index)
    before = contents(journal.directory)
    code, report = run_json(*REPLACE)
    assert code == 1
    assert "--replace" not in report["message"]
    assert contents(journal.directory) == before


def test_only_segment_is_not_replaced_with_an_empty_one(journal: JournalDirectory) -> None:
    for path in segments(journal)[1:]:
        path.unlink()
    damage(journal, lambda data: data[:20])
    assert "not an interrupted last write" in run_json(*REPLACE)[1]["message"]


def test_intact_store_is_not_replayed(journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("django_belay.storage.journal.files.recovery.decode_payload")
    assert "is intact" in run(*REPLACE)


def test_nothing_is_changed_without_damage(journal: JournalDirectory, settings: Any) -> None:
    before = contents(journal.directory)
    assert "is intact" in run(*REPLACE)
    assert contents(journal.directory) == before
    with Owner.open(journal, OPTIONS, now=now()) as owner:
        owner.start()
        assert "is serving" in run(*REPLACE)
    shutil.rmtree(journal.directory)
    assert "does not exist" in run(*REPLACE)
    assert not journal.directory.exists()
    settings.BELAY = {"STORAGE": {"BACKEND": conf.POSTGRES}}
    assert "not the journal" in run(*REPLACE)


@pytest.mark.parametrize("args", [(), ("a",), ("--replace", "a"), ("--replace", "a", "b")])
def test_paths_and_replace_are_alternatives(args: tuple[str, ...]) -> None:
    with pytest.raises(CommandError, match="either --replace") as caught:
        run("salvage", *args)
    assert caught.value.returncode == 2


def test_another_user_cannot_replace_the_store(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    damage(journal)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(CommandError, match="belongs to user"):
        run(*REPLACE)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_root_replaces_the_store_for_its_user(journal: JournalDirectory) -> None:
    damage(journal)
    for path in (journal.directory, *journal.directory.rglob("*")):
        os.chown(path, 12345, 12345)
    assert "bytes dropped" in run(*REPLACE)
    assert {path.stat().st_uid for path in journal.directory.rglob("*")} == {12345}


def test_concurrent_calls_replace_the_store_once(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_access, "SHUTDOWN_TIMEOUT_S", 0)  # They wait for each other without a limit.
    damage(journal)
    with ThreadPoolExecutor(4) as pool:
        reports = list(pool.map(lambda _: recover_journal(journal, None), range(4)))
    assert sorted(report["replaced"] for report in reports) == [False, False, False, True]
    assert count_jobs(journal) == JOBS - 1


def test_process_that_holds_the_lock_is_waited_for(
    journal: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    damage(journal)
    ownership = acquire(str(journal.store))
    with monkeypatch.context() as patch:
        patch.setattr(journal_access, "SHUTDOWN_TIMEOUT_S", 0)
        with pytest.raises(JournalLocked):
            recover_journal(journal, None)
    threading.Timer(0.05, ownership.release).start()
    assert recover_journal(journal, None)["replaced"]


def test_dropped_job_id_is_not_reissued_if_the_clock_goes_back(journal: JournalDirectory) -> None:
    stale_limit = (journal.run / "ids").read_bytes()
    with Owner.open(journal, OPTIONS, now=now()) as owner:
        dropped = max(insert(owner.storage) for _ in range(2))
    damage(journal)
    (journal.run / "ids").write_bytes(stale_limit)  # The file isn't synced.
    run(*REPLACE)
    earlier = now() - timedelta(hours=1)
    with Owner.open(journal, OPTIONS, now=earlier) as owner:
        assert insert(owner.storage, earlier) > dropped


def test_running_client_and_index_follow_the_replacement(journal: JournalDirectory) -> None:
    options = replace(OPTIONS, index=start_index)

    def indexed() -> set[int]:
        with (
            suppress(sqlite3.Error),
            closing(sqlite3.connect(f"file:{journal.index}?mode=ro", uri=True)) as db,
        ):
            return {job_id for (job_id,) in db.execute("SELECT id FROM belay_jobs")}
        return set()

    with closing(RemoteStore(Connector(journal, start=None), connections=1, timeout_s=30)) as client:
        with Owner.open(journal, options, now=now()) as owner:
            owner.start()
            dropped = insert(client)
            wait_until(lambda: dropped in indexed())
        damage(journal)
        run(*REPLACE)
        with Owner.open(journal, options, now=now()) as owner:
            owner.start()
            added = insert(client)
            wait_until(lambda: added in indexed())
            assert dropped not in indexed()


def replace_once(journal: JournalDirectory) -> object:
    with acquire(str(journal.store)) as ownership:
        return replace_store(ownership, before_writing=lambda written_at_ms: None)


def check_recoverable(journal: JournalDirectory, original: dict[Path, bytes | None]) -> None:
    """The store exists, the next run completes the replacement, and the original survives both."""
    replace_once(journal)
    summary = inspect(str(journal.store))
    assert sum(summary.jobs.values()) + summary.extended_jobs == JOBS - 1
    assert original in [contents(path) for path in journal.directory.glob("store.damaged-*")]
    assert not list(journal.directory.glob("store.*.new"))


def test_power_failure_at_any_step(journal: JournalDirectory, tmp_path: Path) -> None:
    damage(journal)
    original = contents(journal.store)
    disk, recorder = Disk(str(journal.directory)), Recorder()
    with failpoints.arm(recorder):
        replace_once(journal)
    rebuilt = JournalDirectory(tmp_path / "rebuilt")
    for step in recorder.steps:
        disk.feed(step)
        for variant in VARIANTS:
            disk.write_to(rebuilt.directory, variant)
            if step is recorder.steps[-1]:
                assert replace_once(rebuilt) is None, "a reported replacement was lost"
            check_recoverable(rebuilt, original)
            shutil.rmtree(rebuilt.directory)


@pytest.mark.release
def test_failing_system_call_at_any_step(journal: JournalDirectory, tmp_path: Path) -> None:
    damage(journal)
    original = contents(journal.store)
    shutil.copytree(journal.directory, tmp_path / "fresh")
    with failpoints.arm(recorder := Recorder()):
        replace_once(journal)
    for at in range(len(recorder.points)):
        shutil.rmtree(journal.directory)
        shutil.copytree(tmp_path / "fresh", journal.directory)
        with failpoints.arm(Recorder(OSError(errno.ENOSPC, "injected"), at)):
            assert run_json(*REPLACE)[1]["refusal"] == "enospc"
        if contents(journal.store) == original:
            assert not list(journal.directory.glob("store.*")), "a partial copy is using disk space"
        check_recoverable(journal, original)
