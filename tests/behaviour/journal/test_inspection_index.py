"""The inspection index stays consistent with its store through restarts, corruption and full disks."""

from __future__ import annotations

import logging
import os
import random
import shutil
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.records.cleanup import Cancellation
from django_belay.records.compensations import DECLARED
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import CronRow, NewStep
from django_belay.storage.base.writes import Enqueue, Entry
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.index import indexer as module
from django_belay.storage.journal.index import missed
from django_belay.storage.journal.index import pending as pending_module
from django_belay.storage.journal.index.direct import DirectIndex
from django_belay.storage.journal.index.file import IndexFile
from django_belay.storage.journal.index.indexer import Indexer, start_index
from django_belay.storage.journal.index.pending import REREAD, PendingChanges
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from django_belay.storage.journal.store.outbox import OutboxRow
from django_belay.storage.journal.store.row import JobChanges, TableChanges
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.index_contents import (
    index_rows,
    read_lag,
    read_watermark,
    store_rows,
    wait_until_indexed,
)
from tests.behaviour.operations import ack_job, add, add_running, claim, claim_one, make_ack
from tests.crash.waiting import TIMEOUT_S, wait_until

DAY = timedelta(days=1)


@pytest.fixture(autouse=True)
def indexer_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_WRITE_DELAY_S", 0.002)
    monkeypatch.setattr(module, "_CLOSE_TIMEOUT_S", 30.0)
    monkeypatch.setattr(module, "_INTERVAL_S", 0.01)
    monkeypatch.setattr(module, "_RETRY_S", 0.02)
    monkeypatch.setattr(module, "_MAX_RETRY_S", 0.05)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "index.sqlite3"


@contextmanager
def indexed(store: JournalStore, path: Path) -> Iterator[Indexer]:
    """Index a store in the background, and wait for the index to catch up on exit."""
    indexer = start_index(store, path)
    try:
        yield indexer
        wait_until_indexed(store, path)
    finally:
        indexer.close()


def run_in_indexer(indexer: Indexer, action: Callable[[IndexFile], object]) -> None:
    """Run an action in the indexer's thread, the only one that can safely use the index's connection."""
    outcome: Future[object] = Future()

    def run_once(file: IndexFile) -> None:
        del indexer._run_iteration  # Restore the method.
        try:
            outcome.set_result(action(file))
        except Exception as error:
            outcome.set_exception(error)

    indexer._run_iteration = run_once
    indexer._wake.set()
    outcome.result(TIMEOUT_S)


def work(store: JournalStore, clock: SimClock, rounds: int = 3) -> None:
    """Write jobs, steps, events, signals, queues and schedules."""
    for number in range(rounds):
        add(store, clock, 3, input={"n": number, "text": "ä" * 50})
        add(store, clock, priority=2, meta={"m": [number]}, workflow_id="w", wf_name=f"n{number}")
        done, failed, *_ = claim(store, clock, 3)
        store.put_step(done.id, NewStep(name="s", value=b'"v"', usd_micros=1), now=clock.now())
        store.append_event(done.id, {"at": number}, now=clock.now())
        ack_job(store, clock, done, Succeeded(b'{"a": 1}'))
        ack_job(store, clock, failed, Failed(error={"error": "x"}))
        store.put_signal(f"job:{done.id}", "go", {"n": number}, now=clock.now())
        store.put_queue(f"q{number}", {"limit": number}, now=clock.now())
        store.put_cron(
            CronRow(name=f"c{number}", expression="@daily", kind="k", input={}, opts={}), now=clock.now()
        )
        clock.advance(1)


def was_built(caplog: pytest.LogCaptureFixture) -> bool:
    return any("Built the inspection index" in record.message for record in caplog.records)


def test_sql_indexes_that_an_earlier_release_lacked_are_added(
    journal_store: JournalStore, path: Path
) -> None:
    name = "belay_x_jobs_workflow_order_idx"
    with indexed(journal_store, path):
        pass
    with closing(sqlite3.connect(path, isolation_level=None)) as index:
        index.execute(f"DROP INDEX {name}")
        with indexed(journal_store, path):
            wait_until(lambda: index.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [name]).fetchall())


def test_index_matches_the_store(journal_store: JournalStore, clock: SimClock, path: Path) -> None:
    work(journal_store, clock)
    with indexed(journal_store, path):
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)
        work(journal_store, clock)
        journal_store.delete_queue("q1")
        journal_store.delete_cron("c1")
    assert index_rows(path) == store_rows(journal_store)
    assert len(index_rows(path)["jobs"]) == 24


def test_lease_renewal_is_indexed(journal_store: JournalStore, clock: SimClock, path: Path) -> None:
    with indexed(journal_store, path):
        [job] = add_running(journal_store, clock)
        journal_store.renew_leases([make_ack(job).lease], until=clock.now() + DAY)
    assert index_rows(path) == store_rows(journal_store)


def test_pruned_jobs_are_removed_with_their_steps_and_events(
    journal_store: JournalStore, clock: SimClock, path: Path
) -> None:
    with indexed(journal_store, path):
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        assert index_rows(path)["steps"]
        clock.advance(DAY * 2)
        assert journal_store.prune_jobs(RetentionPolicy({"succeeded": DAY}), now=clock.now())
    assert index_rows(path)["steps"] == []
    assert index_rows(path)["events"] == []
    assert index_rows(path) == store_rows(journal_store)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_published_value_is_removed_with_its_job(
    journal_store: JournalStore, clock: SimClock, path: Path, is_rebuilt: bool
) -> None:
    jobs = add_running(journal_store, clock, 2)
    for job in jobs:
        journal_store.put_state(Lease.from_job(job), 1, now=clock.now())
    ack_job(journal_store, clock, jobs[0])
    if is_rebuilt:
        journal_store.prune_jobs(RetentionPolicy({"succeeded": DAY}), now=clock.now() + DAY)
    with indexed(journal_store, path):
        wait_until_indexed(journal_store, path)
        journal_store.prune_jobs(RetentionPolicy({"succeeded": DAY}), now=clock.now() + DAY)
    with closing(sqlite3.connect(path)) as index:
        assert index.execute("SELECT scope FROM belay_signals").fetchall() == [(f"job:{jobs[1].id}",)]


def test_jobs_pruned_before_indexing_starts_are_removed(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path
) -> None:
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
    clock.advance(2 * DAY)
    with closing(own_journal()) as store:
        assert store.prune_jobs(RetentionPolicy({"succeeded": DAY}), now=clock.now()) == 3
        with indexed(store, path):
            pass
        assert index_rows(path) == store_rows(store)


def test_lag_is_the_age_of_the_oldest_pending_change(
    journal_store: JournalStore, clock: SimClock, path: Path, full_disk: SimpleNamespace
) -> None:
    assert journal_store.index_lag() is None
    with indexed(journal_store, path):
        wait_until_indexed(journal_store, path)
        assert journal_store.index_lag() == 0
        full_disk.is_full = True
        add(journal_store, clock)
        before = read_lag(journal_store)
        assert before is not None
        add(journal_store, clock)
        later = read_lag(journal_store)
        assert later is not None
        assert later > before
        full_disk.is_full = False
    assert journal_store.index_lag() == 0


def test_direct_index_is_updated_synchronously(
    journal_store: JournalStore, clock: SimClock, path: Path
) -> None:
    work(journal_store, clock)
    index = DirectIndex(journal_store, path)
    assert index_rows(path) == store_rows(journal_store)
    work(journal_store, clock)
    assert index_rows(path) == store_rows(journal_store)
    index.close()


def test_current_index_is_reused(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "django_belay.journal")
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
        add_running(store, clock)
    assert was_built(caplog)
    caplog.clear()
    with closing(own_journal()) as store, indexed(store, path):
        wait_until_indexed(store, path)
        assert not was_built(caplog)
        assert index_rows(path) == store_rows(store)  # Includes the leases granted by the new owner.


@pytest.mark.parametrize("seed", range(4))
def test_index_that_is_behind_catches_up(
    own_journal: Callable[[], JournalStore],
    clock: SimClock,
    path: Path,
    caplog: pytest.LogCaptureFixture,
    seed: int,
) -> None:
    rng = random.Random(seed)
    with closing(own_journal()) as store:
        if seed % 2:  # The changes span several segments.
            store.journal.tail._target = 2000
        with indexed(store, path):
            work(store, clock, rounds=rng.randint(1, 4))
            running = add_running(store, clock)
            if seed > 1:  # The last record is a frame marker.
                write = Enqueue([NewJob(kind="k", input={})], ids=store.reserve_ids(1, now=clock.now()))
                row = OutboxRow(1, clock.now(), 0, None, Entry("sender", 1, write), None)
                store.deliver_rows("chain", [row], start=0, now=clock.now())
        ack_job(store, clock, running[0], Succeeded(b"1"))
        add(store, clock, queue="unclaimed")  # This job has only a core record.
        work(store, clock, rounds=rng.randint(1, 4))
        store.delete_queue("q0")
    clock.advance(2 * DAY)
    caplog.set_level(logging.INFO, "django_belay.journal")
    with closing(own_journal()) as store:
        assert store.prune_jobs(
            RetentionPolicy({"succeeded": DAY}), now=clock.now(), limit=3 + 100 * (seed % 2)
        )
        with indexed(store, path):
            work(store, clock, rounds=1)
        assert not was_built(caplog)
        assert index_rows(path) == store_rows(store)


def test_new_owner_does_not_rebuild_the_index(
    clock: SimClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    directory = JournalDirectory(tmp_path / "belay")
    options = OwnerOptions(durability="write", validated_filesystem=True, index=start_index)
    caplog.set_level(logging.INFO, "django_belay.journal")
    for is_first in (True, False):
        with Owner.open(directory, options, now=clock.now()) as owner:
            work(owner.storage, clock)  # An owner that has not started leaves the index behind.
        caplog.clear()
        with Owner.open(directory, options, now=clock.now()) as owner:
            owner.start()
            wait_until_indexed(owner.storage, directory.index)
            assert index_rows(directory.index) == store_rows(owner.storage)
        assert was_built(caplog) is is_first


def test_new_owner_prunes_jobs_that_took_two_sweeps(journal_store: JournalStore, clock: SimClock) -> None:
    [job] = add_running(journal_store, clock)
    cancellation = Cancellation.latest(job.id, [{"error": "x"}])
    for name in (DECLARED, cancellation.abort_step):
        journal_store.put_step(job.id, NewStep(name=name, value=b"1"), now=clock.now())
    ack_job(journal_store, clock, job, Failed(error={"error": "x"}))
    [cleanup] = add_running(journal_store, clock, unique_key=cancellation.abort_key, unique_mode="always")
    ack_job(journal_store, clock, cleanup)
    journal_store.prune_on_startup(
        RetentionPolicy({"failed": DAY, "succeeded": DAY}), now=clock.now() + 2 * DAY
    )
    assert store_rows(journal_store)["jobs"] == []


def test_index_is_reused_after_a_compaction_and_an_idle_owner(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
        compact(store.journal, now_ms=0, retention=Retention())
    caplog.set_level(logging.INFO, "django_belay.journal")
    for _ in range(2):
        with closing(own_journal()) as store, indexed(store, path):
            pass
        with closing(own_journal()) as store:
            work(store, clock, rounds=1)
    with closing(own_journal()) as store, indexed(store, path):
        wait_until_indexed(store, path)
        assert index_rows(path) == store_rows(store)
    assert not was_built(caplog)


def test_index_that_is_far_behind_is_rebuilt(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(own_journal()) as store:
        with indexed(store, path):
            add(store, clock)
        add(store, clock, 3)
    caplog.set_level(logging.INFO, "django_belay.journal")
    with patch.object(missed, "MAX_CHANGES", 2), closing(own_journal()) as store, indexed(store, path):
        pass
    assert was_built(caplog)


@pytest.mark.parametrize("failing", [None, "count_jobs", "create_indexes"])
def test_jobs_that_only_the_previous_owner_pruned_are_indexed_again(
    own_journal: Callable[[], JournalStore],
    clock: SimClock,
    path: Path,
    monkeypatch: pytest.MonkeyPatch,
    failing: str | None,
) -> None:
    def fail_once(*args: Any) -> None:
        monkeypatch.setattr(IndexFile, failing, original)
        raise OSError("No space left on device")

    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
        assert store.prune_jobs(RetentionPolicy({"succeeded": DAY}), now=clock.now() + 2 * DAY)
    if failing:
        original = getattr(IndexFile, failing)
        monkeypatch.setattr(IndexFile, failing, fail_once)
    with closing(own_journal()) as store, indexed(store, path):
        wait_until(lambda: index_rows(path) == store_rows(store))


@pytest.mark.parametrize("count", [1, 2, 3])
def test_index_of_another_history_is_rebuilt(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, tmp_path: Path, count: int
) -> None:
    shutil.copytree(tmp_path / "store", tmp_path / "backup")
    with closing(own_journal()) as store, indexed(store, path):
        add(store, clock, 2)
    shutil.rmtree(tmp_path / "store")
    (tmp_path / "backup").rename(tmp_path / "store")
    clock.advance(1)
    with closing(own_journal()) as store:
        add(store, clock, count)
    with closing(own_journal()) as store, indexed(store, path):
        wait_until(lambda: index_rows(path) == store_rows(store))


def change_watermark(path: Path, assignment: str) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"UPDATE belay_index SET {assignment}")
        connection.execute("UPDATE belay_jobs SET kind = 'wrong'")
        connection.commit()


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: path.unlink(), id="missing"),
        pytest.param(lambda path: path.write_bytes(b""), id="empty"),
        pytest.param(lambda path: path.write_bytes(b"no database at all" * 500), id="no database"),
        pytest.param(lambda path: os.truncate(path, path.stat().st_size // 2), id="cut off"),
        pytest.param(lambda path: change_watermark(path, "through = through + 7"), id="ahead"),
        pytest.param(
            lambda path: change_watermark(path, "through = through - 1"), id="with another checksum"
        ),
        pytest.param(lambda path: change_watermark(path, "store = 'another'"), id="of another store"),
        pytest.param(
            lambda path: change_watermark(path, "generation = 'another'"), id="of another generation"
        ),
        pytest.param(lambda path: change_watermark(path, "format = 99"), id="of another format"),
    ],
)
def test_invalid_index_is_rebuilt(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, damage: Callable[[Path], None]
) -> None:
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
    damage(path)
    with closing(own_journal()) as store, indexed(store, path):
        wait_until_indexed(store, path)
        assert index_rows(path) == store_rows(store)
        work(store, clock)
        wait_until_indexed(store, path)
        assert index_rows(path) == store_rows(store)


@pytest.mark.first_case
@pytest.mark.parametrize("seed", range(12))
def test_corrupt_page_is_detected(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, seed: int
) -> None:
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock, rounds=20)
    rng = random.Random(seed)
    with path.open("r+b") as file:
        pages = path.stat().st_size // 4096
        file.seek(4096 * rng.randrange(pages))
        file.write(rng.randbytes(4096))
    with closing(own_journal()) as store, indexed(store, path):
        wait_until_indexed(store, path)
        assert index_rows(path) == store_rows(store)


def test_leftover_wal_is_not_applied_to_a_new_file(
    own_journal: Callable[[], JournalStore], clock: SimClock, path: Path, tmp_path: Path
) -> None:
    copy = tmp_path / "copy-wal"
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
        wait_until_indexed(store, path)
        shutil.copy(f"{path}-wal", copy)
    path.unlink()
    copy.rename(f"{path}-wal")
    with closing(own_journal()) as store, indexed(store, path):
        work(store, clock)
        wait_until_indexed(store, path)
        assert index_rows(path) == store_rows(store)


def test_changes_during_a_rebuild_are_indexed(
    journal_store: JournalStore, clock: SimClock, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work(journal_store, clock, rounds=10)
    populate = module.populate_index

    def populate_with_writes(file: Any, store: JournalStore, *, between_chunks: Callable[[], None]) -> None:
        def work_between() -> None:
            work(store, clock, rounds=1)
            between_chunks()

        populate(file, store, between_chunks=work_between)

    monkeypatch.setattr(module, "populate_index", populate_with_writes)
    with indexed(journal_store, path):
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_rebuild_pauses_only_while_the_journal_is_written(
    journal_store: JournalStore, clock: SimClock, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    indexer, pauses = Indexer(journal_store, path), []

    def populate(file: Any, store: JournalStore, *, between_chunks: Callable[[], None]) -> None:
        file.recreate_tables()
        with patch.object(indexer._stop, "wait", pauses.append), patch.object(module, "_IDLE_S", 600):
            between_chunks()
            work(store, clock, rounds=1)
            between_chunks()
            indexer._changed_at -= 6000
            between_chunks()

    monkeypatch.setattr(module, "populate_index", populate)
    with closing(indexer):
        indexer.start()
        wait_until(lambda: len(pauses) == 3)
    assert [pause > 0 for pause in pauses] == [False, True, False]


@pytest.mark.parametrize("stage", ["write", "create_indexes"])
@pytest.mark.parametrize(("timeout_s", "is_finished"), [(30.0, True), (-1.0, False)])
def test_rebuild_continues_until_the_close_timeout(
    journal_store: JournalStore, clock: SimClock, path: Path, stage: str, timeout_s: float, is_finished: bool
) -> None:
    work(journal_store, clock)
    indexer, method, has_begun = Indexer(journal_store, path), getattr(IndexFile, stage), threading.Event()

    def call_late(*args: Any, **kwargs: Any) -> None:
        has_begun.set()
        indexer._stop.wait()
        method(*args, **kwargs)

    with patch.object(IndexFile, stage, call_late), patch.object(module, "_CLOSE_TIMEOUT_S", timeout_s):
        indexer.start()
        assert has_begun.wait(30)
        indexer.close()
        indexer._thread.join(30)
    assert (index_rows(path) == store_rows(journal_store)) is is_finished


def test_deleted_index_is_rebuilt(journal_store: JournalStore, clock: SimClock, path: Path) -> None:
    with indexed(journal_store, path):
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        path.unlink()
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_symlink_at_the_index_path_is_not_followed(
    journal_store: JournalStore, clock: SimClock, path: Path, tmp_path: Path
) -> None:
    """Following the link would overwrite its target with job data."""
    target = tmp_path / "another.sqlite3"
    with sqlite3.connect(target) as connection:
        connection.execute("CREATE TABLE precious (it)")
    connection.close()
    before = target.read_bytes()
    path.symlink_to(target)
    with indexed(journal_store, path):
        work(journal_store, clock)
    assert index_rows(path) == store_rows(journal_store)
    assert not path.is_symlink()
    assert target.read_bytes() == before


def test_index_corrupted_while_open_is_rebuilt(
    journal_store: JournalStore, clock: SimClock, path: Path
) -> None:
    def corrupt(file: IndexFile) -> None:
        assert file.checkpoint()
        before = path.stat()
        while path.stat().st_mtime_ns == before.st_mtime_ns:  # The file system's clock may be coarse.
            path.write_bytes(os.urandom(before.st_size))

    with indexed(journal_store, path) as indexer:
        work(journal_store, clock, rounds=10)
        wait_until_indexed(journal_store, path)
        run_in_indexer(indexer, corrupt)
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A simulated disk that reports no free space while ``is_full`` is true."""
    disk = SimpleNamespace(is_full=False)
    real_statvfs = os.statvfs

    def statvfs(path: Path) -> Any:
        return SimpleNamespace(f_bavail=1, f_frsize=4096) if disk.is_full else real_statvfs(path)

    monkeypatch.setattr("os.statvfs", statvfs)
    return disk


def test_full_disk_pauses_only_indexing(
    journal_store: JournalStore, clock: SimClock, path: Path, full_disk: SimpleNamespace
) -> None:
    with patch.object(pending_module, "MAX_VALUES", 20), indexed(journal_store, path) as indexer:
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        before = index_rows(path)
        full_disk.is_full = True
        add(journal_store, clock, 500)
        work(journal_store, clock, rounds=20)
        assert index_rows(path) == before
        # Beyond MAX_VALUES, only the IDs of pending rows are kept.
        with journal_store.journal.lock:
            assert sum(row is not REREAD for row in indexer._pending.jobs.values()) <= 20
        full_disk.is_full = False
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_rebuild_that_does_not_fit_waits_for_disk_space(
    journal_store: JournalStore, clock: SimClock, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work(journal_store, clock)
    wal, checks = Path(f"{path}-wal"), []
    disk = SimpleNamespace(free_bytes=module._RESERVE_BYTES + 1000)

    def statvfs(path: Path) -> Any:
        checks.append(path)
        return SimpleNamespace(f_bavail=disk.free_bytes, f_frsize=1)

    monkeypatch.setattr("os.statvfs", statvfs)
    with (
        patch.object(module, "populate_index", wraps=module.populate_index) as populate,
        indexed(journal_store, path),
    ):
        wait_until(lambda: checks.count(path.parent) >= 5)
        assert (populate.call_count, wal.stat().st_size, any(index_rows(path).values())) == (1, 0, False)
        disk.free_bytes *= 2
    assert index_rows(path) == store_rows(journal_store)


def test_large_steps_are_not_buffered_while_indexing_is_paused(
    journal_store: JournalStore, clock: SimClock, path: Path, full_disk: SimpleNamespace
) -> None:
    with patch.object(pending_module, "MAX_VALUES", 100), indexed(journal_store, path) as indexer:
        job_ids = add(journal_store, clock, 10)
        wait_until_indexed(journal_store, path)
        full_disk.is_full = True
        for job_id in job_ids:
            journal_store.put_step(job_id, NewStep(name="s", value=b"1" * 100_000), now=clock.now())
        with journal_store.journal.lock:
            assert sum(row is not REREAD for row in indexer._pending.tables["steps"].values()) <= 2
        full_disk.is_full = False
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_transaction_is_retried_after_running_out_of_space(
    journal_store: JournalStore, clock: SimClock, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with indexed(journal_store, path) as indexer:
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        run_in_indexer(indexer, lambda file: file._connection.execute("PRAGMA max_page_count = 1").fetchall())
        add(journal_store, clock, 200, input={"fill": "x" * 2000})
        wait_until(lambda: "database or disk is full" in caplog.text)
        assert read_lag(journal_store)
        run_in_indexer(
            indexer, lambda file: file._connection.execute("PRAGMA max_page_count = 1000000").fetchall()
        )
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_write_is_retried_after_an_unexpected_error(
    journal_store: JournalStore, clock: SimClock, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = IndexFile.write
    faults = iter([ValueError("a fault")])

    def fail_once(file: IndexFile, jobs: JobChanges, tables: TableChanges) -> None:
        for fault in faults:
            raise fault
        write(file, jobs, tables)

    with indexed(journal_store, path):
        wait_until_indexed(journal_store, path)
        monkeypatch.setattr(IndexFile, "write", fail_once)
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        assert next(faults, None) is None
        assert index_rows(path) == store_rows(journal_store)


@contextmanager
def reading(path: Path) -> Iterator[sqlite3.Connection]:
    """Hold a read transaction open on the index."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM belay_jobs").fetchone()
        yield reader


def test_long_read_does_not_grow_the_wal_without_limit(
    journal_store: JournalStore, clock: SimClock, path: Path
) -> None:
    wal_limit = 200_000
    with patch.object(module, "_WAL_BYTES", wal_limit), indexed(journal_store, path) as indexer:
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        with reading(path) as reader:
            add(journal_store, clock, 500, input={"fill": "x" * 500})
            wait_until(lambda: indexer._blocked_since is not None)
            size = Path(f"{path}-wal").stat().st_size
            assert size >= wal_limit
            add(journal_store, clock, 500, input={"fill": "x" * 500})
            wait_until(lambda: (read_lag(journal_store) or 0) > 0.2)  # Allow the indexer several retries.
            assert Path(f"{path}-wal").stat().st_size == size
            assert reader.execute("SELECT count(*) FROM belay_jobs").fetchone() == (12,)
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_index_is_replaced_when_a_reader_blocks_too_long(
    journal_store: JournalStore, clock: SimClock, path: Path
) -> None:
    with patch.multiple(module, _WAL_BYTES=1_000_000, _READER_TIMEOUT_S=0.0), indexed(journal_store, path):
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        inode = path.stat().st_ino

        def is_replaced() -> bool:
            with suppress(FileNotFoundError):
                return path.stat().st_ino != inode
            return False

        with reading(path) as reader:
            # Rewrite one row, which grows the WAL but keeps the rebuilt index below the limit.
            for number in range(1000):
                journal_store.put_queue("large", {"fill": f"{number:04}" * 50_000}, now=clock.now())
                wait_until_indexed(journal_store, path)
                if is_replaced():
                    break
            assert is_replaced()
            assert reader.execute("SELECT count(*) FROM belay_jobs").fetchone() == (12,)
            wait_until_indexed(journal_store, path)
            assert index_rows(path) == store_rows(journal_store)


def test_indexing_continues_after_compaction(
    journal_store: JournalStore, clock: SimClock, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_IDLE_S", 0.05)
    with indexed(journal_store, path):
        work(journal_store, clock)
        wait_until_indexed(journal_store, path)
        before = read_watermark(path)
        compact(journal_store.journal, now_ms=int(clock.now().timestamp() * 1000), retention=Retention())
        wait_until_indexed(journal_store, path)
        after = read_watermark(path)
        assert before is not None
        assert after is not None
        assert after[0] != before[0]
        job = claim_one(journal_store, clock)
        ack_job(journal_store, clock, job)
        wait_until_indexed(journal_store, path)
        assert index_rows(path) == store_rows(journal_store)


def test_only_the_latest_version_of_a_row_is_buffered() -> None:
    pending = PendingChanges()
    row: Any = {"id": 1}
    pending.add_changes({1: {**row, "state": "ready"}}, {})
    pending.add_changes(
        {1: {**row, "state": "running"}}, {"steps": {"1/1": {"seq": 1}}, "answers": {"a": {}}}
    )
    pending.add_changes({1: {**row, "state": "succeeded"}}, {"steps": {"1/1": None}})
    assert pending.jobs == {1: {"id": 1, "state": "succeeded"}}
    assert {table: rows for table, rows in pending.tables.items() if rows} == {"steps": {"1/1": None}}


def test_full_buffer_keeps_only_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_module, "MAX_VALUES", 3)
    pending = PendingChanges()
    for number in range(4):
        pending.add_changes({number: {"id": number}}, {})  # type: ignore[dict-item]
    assert pending.jobs == dict.fromkeys(range(4), REREAD)
    pending.add_changes(dict.fromkeys(range(2, 6)), {})
    assert pending.jobs == {0: REREAD, 1: REREAD, 2: None, 3: None, 4: None, 5: None}
