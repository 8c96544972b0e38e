"""Disk, permission, process and clock faults produce clear errors and lose no confirmed writes."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from django_belay.contract.job import NewJob
from django_belay.exceptions import JournalError, JournalFull, StorageError, Unavailable
from django_belay.storage.base import ClaimRound, Demand, JobFilter, Storage
from django_belay.storage.journal.files import filesystem
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.files.writer import SubprocessWriter
from django_belay.storage.journal.rpc import owner
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner
from tests.prerequisites import ROOT

from .owner_faults_helpers import NOBODY, NOW, OPTIONS, as_nobody, is_stopped, needs_root
from .owners import Owners, managed_owners
from .owners_helpers import add, find_writer_pid, ids
from .waiting import TIMEOUT_S, wait_until


@pytest.fixture
def owners(tmp_path: Path) -> Iterator[Owners]:
    with managed_owners(tmp_path / "belay") as owners:
        yield owners


@contextlib.contextmanager
def mounted(path: Path, size: str) -> Iterator[Path]:
    """Mount a tmpfs of the given size, or skip the test."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("only root can mount a file system")
    path.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size},mode=0700", "tmpfs", str(path)], capture_output=True
    )
    if result.returncode:
        pytest.skip(f"cannot mount a file system: {result.stderr.decode().strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True)


def fill(path: Path) -> None:
    """Write to a file until its file system is full."""
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(2**20))
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def repeat_until_unavailable(request: Callable[[], object], *, match: str) -> None:
    """Repeat a request until it raises the expected error. Other errors occur while an owner starts."""
    deadline = time.monotonic() + TIMEOUT_S
    message = ""
    while not re.search(match, message):
        assert time.monotonic() < deadline, f"The last error was {message!r}."
        try:
            request()
        except Unavailable as error:
            message = str(error)


def test_owner_closes_when_the_disk_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, "SHUTDOWN_TIMEOUT_S", 0.5)
    journal_dir = JournalDirectory(tmp_path / "belay")
    first_owner = Owner.open(journal_dir, OPTIONS, now=NOW)
    writer = first_owner.storage.journal.writer
    assert isinstance(writer, SubprocessWriter)
    os.kill(writer.pid, signal.SIGSTOP)
    inserter = threading.Thread(target=add, args=(first_owner.storage,), daemon=True)
    inserter.start()
    wait_until(lambda: bool(first_owner.storage.memory.indexes.open))
    closer = threading.Thread(target=first_owner.close, daemon=True)
    closer.start()
    closer.join(TIMEOUT_S)
    has_closed = not closer.is_alive()
    os.kill(writer.pid, signal.SIGCONT)
    assert has_closed
    with Owner.open(journal_dir, OPTIONS, now=NOW, wait_s=10.0) as next_owner:
        assert len(next_owner.storage.list_jobs(JobFilter(), limit=9)) == 1


def test_owner_is_replaced_when_its_projection_fails(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with Owner.open(journal_dir, OPTIONS, now=NOW) as first_owner:
        first_owner.start()
        add(first_owner.storage)
        projection = first_owner.storage.journal.state.projection
        with projection.lock:  # One of the owner's threads may be using the connection.
            projection._connection.close()
        with pytest.raises(JournalError, match="projection_failed"):
            first_owner.storage.list_jobs(JobFilter(), limit=9)
        assert first_owner.stopped.wait(TIMEOUT_S)
    with Owner.open(journal_dir, OPTIONS, now=NOW, wait_s=10.0) as next_owner:
        assert len(next_owner.storage.list_jobs(JobFilter(), limit=9)) == 1


def test_owner_closes_when_threads_cannot_be_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    journal_dir = JournalDirectory(tmp_path / "belay")
    first_owner = Owner.open(journal_dir, OPTIONS, now=NOW)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        first_owner.close()
    with Owner.open(journal_dir, OPTIONS, now=NOW):
        pass


def test_writes_are_rejected_while_the_disk_is_full(tmp_path: Path) -> None:
    with (
        mounted(tmp_path / "disk", "96m") as disk,
        managed_owners(disk / "belay") as owners,
        closing(owners.connect()) as store,
    ):
        [first] = add(store)
        (disk / "filler").write_bytes(bytes(40 * 2**20))
        with pytest.raises(JournalFull, match="Not enough disk space"):
            add(store)
        assert store.get_job(first).state == "ready"
        pid = owners.pid()
        wait_until(lambda: "is low on disk space" in owners.log())
        (disk / "filler").unlink()
        [second] = add(store)
        assert ids(store) == [first, second]
        assert owners.pid() == pid


def test_free_space_is_checked_before_writing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        owner.start()
        with closing(RemoteStore(Connector(journal_dir, start=None))) as store:
            [first] = add(store)
            monkeypatch.setattr(filesystem, "_CACHE_TTL_S", 0.0)
            with monkeypatch.context() as full:
                full.setattr(filesystem.os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=9, f_frsize=4096))
                with pytest.raises(JournalFull, match="Not enough disk space"):
                    add(store)
                assert ids(store) == [first]
            [second] = add(store)
            assert ids(store) == [first, second]


def test_reads_work_on_a_completely_full_disk(tmp_path: Path) -> None:
    with (
        mounted(tmp_path / "disk", "96m") as disk,
        managed_owners(disk / "belay") as owners,
        closing(owners.connect()) as store,
    ):
        [first] = add(store)
        fill(disk / "filler")
        with pytest.raises(JournalFull, match="Not enough disk space"):
            add(store)
        stored_ids = ids(store)
        for signum in (signal.SIGKILL, signal.SIGTERM):  # The next owner can't even write its log.
            owners.wait_for_exit(owners.kill(signum))
            assert ids(store) == stored_ids
            with pytest.raises(JournalFull, match="Not enough disk space"):
                add(store)
        (disk / "filler").unlink()
        [last] = add(store)
        assert stored_ids == [first]
        assert ids(store) == [first, last]
        assert {process.poll() for process in owners.processes} == {-signal.SIGKILL, 0, None}


def test_unexpected_short_write_is_reported_and_salvaged(tmp_path: Path) -> None:
    confirmed: list[int] = []
    with (
        managed_owners(tmp_path / "belay", file_bytes=100_000) as owners,
        closing(owners.connect(timeout_s=0.5)) as store,
    ):
        repeat_until_unavailable(
            lambda: confirmed.extend(add(store, 10)),
            match=r"incomplete_record.* last good sequence \d+.*belay_journal salvage",
        )
    salvaged = JournalDirectory(tmp_path / "salvaged")
    salvaged.prepare()
    salvage(str(owners.journal_dir.store), str(salvaged.store), durability="write", validated_filesystem=True)
    with Owner.open(salvaged, OPTIONS, now=datetime.now(UTC)) as owner:
        stored_ids = {job.id for job in owner.storage.list_jobs(JobFilter(), limit=10**6)}
    assert len(confirmed) > 50
    assert set(confirmed) <= stored_ids


def test_read_only_file_system_is_reported(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk", "96m") as disk:
        journal_dir = JournalDirectory(disk / "belay")
        with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
            owner.storage.insert_jobs([NewJob(kind="k")], now=NOW)
        subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
        with pytest.raises(JournalError, match=os.strerror(errno.EROFS)):
            Owner.open(journal_dir, OPTIONS, now=NOW)
        with (
            closing(RemoteStore(Connector(journal_dir, start=lambda: None), timeout_s=1.0)) as store,
            pytest.raises(Unavailable, match=os.strerror(errno.EROFS)),
        ):
            ids(store)


def test_owner_exits_when_its_directory_is_removed(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        add(store)
        pid = owners.pid()
        # Rename first, so that the owner can't restore its socket during the removal.
        shutil.rmtree(owners.journal_dir.directory.rename(owners.journal_dir.directory.with_name("removed")))
        assert owners.wait_for_exit(pid) == 1
        with pytest.raises(StorageError, match="no longer exists"):  # Only a new client creates a new store.
            add(store)
    with closing(owners.connect()) as store:
        assert ids(store) == []


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that all users can access, unlike tmp_path."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chmod(path, 0o755)
        yield Path(path)


@needs_root
def test_file_permissions_keep_other_users_out(open_directory: Path) -> None:
    with managed_owners(open_directory / "belay") as owners, closing(owners.connect()) as store:
        add(store)
        client, owner = as_nobody(owners.journal_dir.directory, timeout_s=0.3)
        assert client.startswith("Unavailable")
        assert f"Permission to connect to the journal at {owners.journal_dir.directory} was denied" in client
        assert f"this process runs as user {NOBODY}" in client
        assert f"Run it as the user that {owners.journal_dir.run} belongs to" in client
        assert owner.startswith("ConfigurationError")
        assert f"User {NOBODY} does not have permission" in owner
        assert len(ids(store)) == 1


@needs_root
def test_owner_rejects_other_users_despite_open_permissions(open_directory: Path) -> None:
    with managed_owners(open_directory / "belay") as owners, closing(owners.connect()) as store:
        add(store)
        for path, mode in (
            (owners.journal_dir.directory, 0o755), (owners.journal_dir.run, 0o777), (owners.journal_dir.socket, 0o666),
        ):  # fmt: skip
            path.chmod(mode)
        client, owner = as_nobody(owners.journal_dir.directory, timeout_s=30.0)
        assert client.startswith("Unavailable")
        assert f"user {NOBODY} is not allowed to use a journal that belongs to user 0" in client
        assert f"journal at {owners.journal_dir.directory}" in client
        assert "Run all processes that share the journal as that user." in client
        assert owner.startswith("ConfigurationError")
        assert "belongs to user 0" in owner
        assert len(ids(store)) == 1


def test_regular_file_at_the_socket_path_is_replaced(owners: Owners) -> None:
    owners.journal_dir.prepare()
    owners.journal_dir.socket.write_text("no socket")
    with closing(owners.connect()) as store:
        add(store)
        assert owners.journal_dir.socket.is_socket()


def test_stopped_owner_is_not_replaced(owners: Owners) -> None:
    with closing(owners.connect()) as store, closing(owners.connect(timeout_s=0.5)) as impatient:
        [first] = add(store)
        pid = owners.kill(signal.SIGSTOP)
        wait_until(lambda: is_stopped(pid))
        try:
            with pytest.raises(Unavailable, match="did not respond"):
                add(impatient)
            owners.start()  # This owner exits because the first is still alive.
            second = owners.processes[-1]
            assert second.wait(timeout=30) == 0
            waiting = threading.Timer(0.0, lambda: added.extend(add(store)))
            added: list[int] = []
            waiting.start()
        finally:
            os.kill(pid, signal.SIGCONT)
        waiting.join(timeout=30)
        assert owners.pid() == pid
        assert ids(store) == [first, *added]
        assert len(added) == 1


def test_clients_wait_for_a_stopped_writer_process(owners: Owners) -> None:
    with closing(owners.connect()) as store, closing(owners.connect(timeout_s=0.3)) as impatient:
        [first] = add(store)
        pid = owners.pid()
        writer_pid = find_writer_pid(pid)
        os.kill(writer_pid, signal.SIGSTOP)
        wait_until(lambda: is_stopped(writer_pid))
        try:
            owners.wait_for_exit(owners.kill())
            repeat_until_unavailable(lambda: ids(impatient), match=r"is locked by a process.*writer process")
        finally:
            os.kill(writer_pid, signal.SIGCONT)
        assert ids(store) == [first]


def test_slow_startup_is_reported_to_waiting_clients(tmp_path: Path) -> None:
    hold = tmp_path / "hold"
    with managed_owners(tmp_path / "belay", hold=str(hold)) as owners, closing(owners.connect()) as store:
        [first] = add(store)
        hold.touch()
        owners.wait_for_exit(owners.kill())
        with closing(owners.connect(timeout_s=0.3)) as impatient:
            repeat_until_unavailable(
                lambda: ids(impatient), match=r"not ready yet: process \d+ is reading the store"
            )
        started = owners.started
        served: list[list[int]] = []
        waiting = [threading.Thread(target=lambda: served.append(add(store))) for _ in range(4)]
        for thread in waiting:
            thread.start()
        with (
            closing(RemoteStore(Connector(owners.journal_dir, start=None), timeout_s=0.3)) as impatient,
            pytest.raises(Unavailable, match="Try again later"),
        ):
            ids(impatient)
        hold.unlink()
        for thread in waiting:
            thread.join(timeout=60)
        assert ids(store) == [first, *sorted(job_id for [job_id] in served)]
        assert owners.started == started  # The waiting clients started no more owners.


_FORKING = """
import json, os, sys
from datetime import UTC, datetime
from pathlib import Path
from django_belay.contract.job import NewJob
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory

connector = Connector(JournalDirectory(Path(sys.argv[1])), start=None)
connections = []

def connect(timeout_s):
    connections.append(os.getpid())
    return connector(timeout_s)

store = RemoteStore(connect, connections=2, timeout_s=30.0)

def add():
    return [result.job_id for result in store.insert_jobs([NewJob(kind="k")], now=datetime.now(UTC))]

job_ids = add()
reading, writing = os.pipe()
children = []
for number in range(4):
    pid = os.fork()
    if not pid:
        try:
            if number:  # The first child only closes the inherited client.
                mine = [job_id for _ in range(20) for job_id in add()]
                os.write(writing, (json.dumps(mine) + "\\n").encode())
            store.close()
            os._exit(0)
        finally:
            os._exit(1)
    children.append(pid)
for _ in range(20):
    job_ids += add()
codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
job_ids += add()
os.close(writing)
with os.fdopen(reading) as lines:
    for line in lines:
        job_ids += json.loads(line)
print(json.dumps({"codes": codes, "job_ids": job_ids, "connections": connections}))
"""


def test_forked_clients_open_their_own_connections(owners: Owners) -> None:
    with closing(owners.connect()) as store:
        [first] = add(store)
        result = subprocess.run(
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", _FORKING, str(owners.journal_dir.directory)],
            cwd=ROOT, capture_output=True, text=True, timeout=120,
        )  # fmt: skip
        assert result.returncode == 0, result.stderr
        report = json.loads(result.stdout)
        assert report["codes"] == [0, 0, 0, 0]
        assert len(report["connections"]) == 1  # No child closed the parent's connection.
        assert len(set(report["job_ids"])) == 82
        assert ids(store) == sorted([first, *report["job_ids"]])


def claim_all(store: Storage, now: datetime) -> list[int]:
    round_ = ClaimRound(leased_by="node:1:1", lease_until=now + timedelta(seconds=30))
    return [job.id for job in store.claim(round_, demands=[Demand(queue="default", take=100)], now=now).jobs]


def test_clock_moving_back_between_owners(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    job_ids: list[int] = []
    for day in (3, 2, 1):
        now = NOW + timedelta(days=day)
        with Owner.open(journal_dir, OPTIONS, now=now) as owner:
            owner.start()
            with closing(RemoteStore(Connector(journal_dir, start=None))) as store:
                job_ids += [result.job_id for result in store.insert_jobs([NewJob(kind="k")] * 3, now=now)]
                assert claim_all(store, now) == job_ids[-3:]
    assert job_ids == sorted(set(job_ids))


def test_clock_moving_back_under_one_owner(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with Owner.open(journal_dir, OPTIONS, now=NOW) as owner:
        owner.start()
        with closing(RemoteStore(Connector(journal_dir, start=None))) as store:
            earlier, later = NOW - timedelta(hours=1), NOW + timedelta(minutes=1)
            [first] = [result.job_id for result in store.insert_jobs([NewJob(kind="k")], now=NOW)]
            [second] = [result.job_id for result in store.insert_jobs([NewJob(kind="k")], now=earlier)]
            assert first < second
            assert sorted(claim_all(store, NOW)) == [first, second]
            for now, expired in ((earlier, []), (later, [first, second])):
                reclaimed = store.reclaim_expired(now=now, backoff=lambda attempt: timedelta(0))
                assert sorted(result.job_id for result in reclaimed) == expired
            assert sorted(claim_all(store, later)) == [first, second]
