"""Acquiring, handing over and losing ownership of a journal directory."""

from __future__ import annotations

import os
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.admission import Limits, Partition
from django_belay.contract.job import Lease, NewJob
from django_belay.exceptions import JournalLocked, StorageError
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import ClaimRound, Demand, JobFilter, LimitedDemand
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.definition import define_job
from django_belay.storage.journal.format.event_v1 import Inserted
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from tests.crash.serve_owner import after_progress

from .owners import Owners, managed_owners
from .owners_helpers import add, find_writer_pid, ids
from .waiting import wait_until

OPTIONS = OwnerOptions(durability="write", validated_filesystem=True)
NOW = datetime(2026, 6, 1, tzinfo=UTC)


@pytest.fixture
def owners(tmp_path: Path) -> Iterator[Owners]:
    with managed_owners(tmp_path / "belay") as owners:
        yield owners


def test_only_one_racing_process_becomes_the_owner(owners: Owners) -> None:
    for _ in range(4):
        owners.start()
    with closing(owners.connect()) as store:
        add(store)
        pid = owners.pid()
        losers = [process for process in owners.processes if process.pid != pid]
        assert {process.wait(timeout=30) for process in losers} == {0}
        assert owners.pid() == pid
        assert len(ids(store)) == 1
    assert owners.log().count("owns the journal") == 1
    assert owners.log().count("Another owner is running") == len(losers)


def test_open_does_not_wait_for_a_serving_owner(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC)) as owner:
        owner.start()
        start = time.monotonic()
        with pytest.raises(JournalLocked):
            Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC), wait_s=60.0)
        assert time.monotonic() - start < 60.0


def test_open_waits_for_a_temporary_owner(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    first = Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC))  # Never starts serving.
    with pytest.raises(JournalLocked):
        Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC), wait_s=0.01)
    closing_soon = threading.Timer(0.1, first.close)
    closing_soon.start()
    with Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC), wait_s=60.0) as second:
        assert second.storage.queue_stats(now=datetime.now(UTC)) == []
    closing_soon.join()


def test_store_from_another_implementation_is_opened(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    journal_dir.prepare()
    create_store(
        str(journal_dir.store), now_ms=1, retention=INFINITY, durability="write", store_id=b"another's store!"
    )
    options = JournalOptions(durability="write", writer="inline")
    with open_journal(str(journal_dir.store), options) as journal:
        definition = define_job(worker_key="theirs", args={"n": 1})
        job_id = b"\xff" * 16
        journal.append(
            [Inserted(job_id=job_id, at=5, definition=definition, eligible_at=5, availability_order=1)]
        )
    with Owner.open(journal_dir, OPTIONS, now=datetime.now(UTC)) as owner:
        [job] = owner.storage.list_jobs(JobFilter(), limit=10)
        assert (job.kind, job.input) == ("theirs", {"n": 1})
        [inserted] = owner.storage.insert_jobs([NewJob(kind="ours")], now=datetime.now(UTC))
        # The foreign job gets JavaScript's largest safe integer, and doesn't affect the IDs of new jobs.
        assert inserted.job_id < job.id == 2**53 - 1


@pytest.mark.parametrize("step_s", [0.0, 0.3, -3600.0])
def test_next_owner_does_not_reuse_reserved_ids(tmp_path: Path, step_s: float) -> None:
    reserved: list[int] = []
    for number in range(8):
        now = NOW + number * timedelta(seconds=step_s)
        with Owner.open(JournalDirectory(tmp_path / "belay"), OPTIONS, now=now) as owner:
            reserved += owner.storage.reserve_ids(5000 if number % 2 else 2, now=now)
    assert reserved == sorted(set(reserved))


def test_ids_are_not_reused_after_the_run_directory_is_lost(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    reserved: list[int] = []
    for _ in range(3):
        with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
            reserved += owner.storage.reserve_ids(20, now=NOW)
        shutil.rmtree(journal_dir.run)
    assert len(set(reserved)) == len(reserved)


def test_ids_stay_near_the_clock_across_many_owners(tmp_path: Path) -> None:
    for number in range(20):
        with Owner.open(JournalDirectory(tmp_path / "belay"), OPTIONS, now=NOW) as owner:
            [job_id] = owner.storage.reserve_ids(1, now=NOW)
        if not number:
            first = job_id
    assert job_id - first < 1000 << 12  # One second, at 4,096 IDs per millisecond.


def test_handover_is_transparent_to_concurrent_clients(owners: Owners) -> None:
    confirmed: list[int] = []
    errors: list[BaseException] = []
    stop = threading.Event()

    def work(store: RemoteStore) -> None:
        try:
            while not stop.is_set():
                confirmed.extend(add(store))
        except BaseException as error:
            errors.append(error)

    with closing(owners.connect(connections=50)) as store:
        add(store)
        threads = [threading.Thread(target=work, args=(store,)) for _ in range(50)]
        for thread in threads:
            thread.start()
        for _ in range(3):
            target = len(confirmed) + 100
            wait_until(lambda target=target: len(confirmed) >= target or bool(errors))  # type: ignore[misc]
            pid = owners.kill(signal.SIGTERM)
            assert owners.wait_for_exit(pid) == 0
        target = len(confirmed) + 100
        wait_until(lambda: len(confirmed) >= target or bool(errors))
        stop.set()
        for thread in threads:
            thread.join()
        assert errors == []
        assert len(ids(store)) == len(confirmed) + 1
        assert set(confirmed) < set(ids(store))


def test_idle_owner_exits(tmp_path: Path) -> None:
    with managed_owners(tmp_path / "belay", idle_exit_s=0.3) as owners:
        with closing(owners.connect()) as store:
            [job_id] = add(store)
            pid = owners.pid()
            time.sleep(0.5)  # An open connection keeps the owner alive beyond its idle timeout.
            assert owners.journal_dir.find_owner() == pid
        assert owners.wait_for_exit(pid) == 0
        assert not owners.journal_dir.socket.exists()
        assert not owners.journal_dir.has_owner()
        with closing(owners.connect()) as store:
            assert store.get_job(job_id).state == "ready"
            assert owners.pid() != pid


def test_clean_exit_leaves_no_stray_files(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        add(store)
        pid = owners.kill(signal.SIGTERM)
        assert owners.wait_for_exit(pid) == 0
    assert sorted(path.name for path in owners.journal_dir.directory.iterdir()) == [
        ".gitignore",
        "run",
        "store",
    ]
    left = {path.name for path in owners.journal_dir.run.iterdir()}
    assert left == {"make.lock", "start.lock", "owner.lock", "owner.log", "ids"}


def test_deleted_socket_is_restored(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        add(store)
        pid, started = owners.pid(), owners.started
        owners.journal_dir.socket.unlink()
        wait_until(owners.journal_dir.has_owner)
        assert owners.pid() == pid
    with closing(owners.connect()) as store:
        assert len(ids(store)) == 1
    assert owners.started == started


def test_owner_is_replaced_when_its_run_directory_is_removed(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        [job_id] = add(store)
        pid = owners.pid()
        # Rename first, so that the owner can't restore its socket during the removal.
        shutil.rmtree(owners.journal_dir.run.rename(owners.journal_dir.run.with_name("removed")))
        assert owners.wait_for_exit(pid) == 1
        assert store.get_job(job_id).state == "ready"
        assert owners.pid() != pid


def test_owner_exits_when_its_directory_is_moved(owners: Owners, tmp_path: Path) -> None:
    with closing(owners.connect(timeout_s=60.0)) as store:
        [job_id] = add(store)
        pid = owners.pid()
        owners.journal_dir.directory.rename(tmp_path / "moved")
        assert owners.wait_for_exit(pid) == 1
        with pytest.raises(StorageError, match="no longer exists"):
            add(store)
    with Owner.open(
        JournalDirectory(tmp_path / "moved"), OPTIONS, now=datetime.now(UTC), wait_s=10.0
    ) as owner:
        assert owner.storage.get_job(job_id).state == "ready"


def test_owner_is_replaced_when_its_writer_dies(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        [first] = add(store)
        pid = owners.pid()
        os.kill(find_writer_pid(pid), signal.SIGKILL)
        [second] = add(store)  # The request is resent to the next owner.
        assert owners.wait_for_exit(pid) == 1
        assert ids(store) == [first, second]
        assert owners.pid() != pid
    assert "is releasing the journal" in owners.log()


def test_new_owner_prunes_expired_jobs_on_startup(tmp_path: Path) -> None:
    """Otherwise, a pruned job would hold its unique key again and make new jobs look like duplicates."""
    journal_dir = JournalDirectory(tmp_path / "belay")
    options = replace(OPTIONS, retention=RetentionPolicy({"cancelled": timedelta(days=1)}))
    job = NewJob(kind="k", unique_key="one", unique_mode="always")
    with Owner.open(journal_dir, options, now=NOW) as owner:
        [old] = owner.storage.insert_jobs([job], now=NOW)
        owner.storage.control(Cancel(), [old.job_id], now=NOW)
    later = NOW + timedelta(days=2)
    with Owner.open(journal_dir, options, now=later) as owner:
        assert owner.storage.list_jobs(JobFilter(), limit=9) == []
        [new] = owner.storage.insert_jobs([job], now=later)
        assert not new.duplicate
        assert new.job_id != old.job_id


def test_time_to_renew_leases_starts_when_the_store_has_loaded(tmp_path: Path) -> None:
    journal_dir, loading = JournalDirectory(tmp_path / "belay"), timedelta(seconds=0.1)
    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        owner.storage.insert_jobs([NewJob(kind="k")], now=NOW)
        round_ = ClaimRound(leased_by="n:1:1", lease_until=NOW)
        [job] = owner.storage.claim(round_, demands=[Demand(queue="default", take=1)], now=NOW).jobs

    def load_slowly() -> None:
        time.sleep(loading.total_seconds())

    with after_progress(load_slowly), Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        assert owner.storage.get_job(job.id).lease_until >= NOW + loading + OPTIONS.lease_ttl
        owner.storage.renew_leases([Lease.from_job(job)], until=NOW)  # It was sent before the takeover.
        reclaim = partial(owner.storage.reclaim_expired, backoff=lambda attempt: timedelta())
        assert reclaim(now=NOW + OPTIONS.lease_ttl) == []
        assert [item.job_id for item in reclaim(now=NOW + timedelta(hours=1))] == [job.id]


def test_claim_that_waited_for_the_owner_has_time_to_be_renewed(tmp_path: Path) -> None:
    with Owner.open(JournalDirectory(tmp_path / "belay"), OPTIONS, now=NOW) as owner:
        sent_at = NOW - 2 * OPTIONS.lease_ttl
        owner.storage.insert_jobs([NewJob(kind="k")], now=sent_at)
        round_ = ClaimRound(leased_by="n:1:1", lease_until=sent_at + OPTIONS.lease_ttl)
        [job] = owner.storage.claim(round_, demands=[Demand(queue="default", take=1)], now=sent_at).jobs
        reclaim = partial(owner.storage.reclaim_expired, backoff=lambda attempt: timedelta())
        assert reclaim(now=NOW + OPTIONS.lease_ttl / 2) == []
        assert [item.job_id for item in reclaim(now=NOW + timedelta(hours=1))] == [job.id]


@pytest.mark.parametrize("partition", [None, Partition(column="input", key="tenant")])
def test_job_keeps_its_place_under_a_limit_until_it_can_be_reclaimed(tmp_path, partition):
    journal_dir, limits = JournalDirectory(tmp_path / "belay"), Limits(global_limit=1, partition=partition)

    def claim(owner, now):
        round_ = ClaimRound(leased_by="n:1:1", lease_until=now + OPTIONS.lease_ttl)
        wanted = LimitedDemand(demand=Demand(queue="default", take=1), limits=limits, local_limit=1)
        return owner.storage.claim_limited(round_, wanted, now=now)

    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        owner.storage.insert_jobs([NewJob(kind="k")] * 2, now=NOW)
        [job] = claim(owner, NOW)
    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        owner.storage.renew_leases([Lease.from_job(job)], until=NOW)  # It was sent before the takeover.
        assert claim(owner, NOW + timedelta(seconds=1)) == []
        assert len(claim(owner, NOW + timedelta(hours=1))) == 1
