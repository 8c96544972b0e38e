"""Test the journal directory's store, socket, start lock, startup status and log."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_belay._platform import sockets
from django_belay.exceptions import ConfigurationError, JournalError, Unavailable
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.rpc import directory
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus
from tests.prerequisites import ROOT

DAY = Retention(unit="hours", amount=24)


def create_store(journal_dir: JournalDirectory) -> bool:
    return journal_dir.create_store(now_ms=1, retention=DAY, durability="write")


@pytest.fixture
def journal_dir(tmp_path: Path) -> JournalDirectory:
    return JournalDirectory(tmp_path / "belay")


def test_directories_are_private(journal_dir: JournalDirectory) -> None:
    assert create_store(journal_dir)
    assert not create_store(journal_dir)
    for path in (journal_dir.directory, journal_dir.store, journal_dir.run):
        assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert inspect(str(journal_dir.store)).retention == "24 hours"


def test_run_directory_permissions_are_tightened(journal_dir: JournalDirectory) -> None:
    journal_dir.run.mkdir(parents=True)
    journal_dir.run.chmod(0o755)
    journal_dir.prepare()
    assert stat.S_IMODE(journal_dir.run.stat().st_mode) == 0o700


def test_links_in_the_path_are_resolved(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    assert create_store(JournalDirectory(tmp_path / "link" / "belay"))
    assert inspect(str(tmp_path / "real" / "belay" / "store")).records == 0


def test_partially_created_store_is_discarded(journal_dir: JournalDirectory) -> None:
    journal_dir.prepare()
    leftover = journal_dir.directory / "store.77.new"
    (leftover / "epochs").mkdir(parents=True)
    assert create_store(journal_dir)
    assert not leftover.exists()
    assert inspect(str(journal_dir.store)).records == 0


def test_concurrent_creation_succeeds_once(journal_dir: JournalDirectory) -> None:
    barrier = threading.Barrier(8)
    created: list[bool] = []

    def race() -> None:
        barrier.wait()
        created.append(create_store(journal_dir))

    threads = [threading.Thread(target=race) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(created) == [False] * 7 + [True]


def test_rejected_file_system_leaves_no_files(tmp_path: Path) -> None:
    journal_dir = JournalDirectory(tmp_path / "belay")
    with pytest.raises(JournalError, match="validated_filesystem"):
        journal_dir.create_store(now_ms=1, retention=DAY)  # Temporary directories are not considered durable.
    assert not journal_dir.directory.exists()


def test_file_instead_of_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "belay").write_text("")
    with pytest.raises(ConfigurationError, match="Could not create the journal directory"):
        JournalDirectory(tmp_path / "belay").prepare()
    with pytest.raises(ConfigurationError, match="Could not create the journal directory"):
        create_store(JournalDirectory(tmp_path / "belay"))
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "store").write_text("")
    with pytest.raises(ConfigurationError, match="is not a directory"):
        JournalDirectory(tmp_path / "other").prepare()


def test_directory_of_another_user_is_rejected(
    journal_dir: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_store(journal_dir)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(ConfigurationError, match=f"belongs to user {os.getuid()}"):
        journal_dir.prepare()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_nothing_is_sent_to_socket_of_another_user(short: Path) -> None:
    """Otherwise a user who created the directory first could read the input of every enqueued job."""
    journal_dir = JournalDirectory(short)
    short.chmod(0o777)
    code = (
        "import os, socket, sys, time\n"
        "os.setgid(65534); os.setuid(65534); os.mkdir(sys.argv[1] + '/run')\n"
        "planted = socket.socket(socket.AF_UNIX); planted.bind(sys.argv[1] + '/run/owner.sock'); planted.listen()\n"
        "print(flush=True); planted.settimeout(30); print(planted.accept()[0].recv(100))"
    )
    with subprocess.Popen([sys.executable, "-c", code, str(short)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        with pytest.raises(Unavailable, match=r"listening on .* belongs to user 65534"):
            RemoteStore(Connector(journal_dir, start=None), timeout_s=1.0).read_clock()
        assert process.stdout.read() == b"b''\n"


@pytest.fixture
def short() -> Iterator[Path]:
    """A directory whose path is short enough for a socket address, which tmp_path may not be."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        yield Path(path)


def test_overlong_socket_path_suggests_runtime_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "_DESCRIPTORS", "/nowhere")
    monkeypatch.setattr(sockets, "_MAX_ADDRESS_BYTES", 10)
    with pytest.raises(Unavailable, match="XDG_RUNTIME_DIR"):
        JournalDirectory(tmp_path).listen()


@pytest.mark.parametrize("by", ["descriptor", "path"])
def test_socket_works_in_deeply_nested_directory(
    tmp_path: Path, short: Path, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    journal_dir = JournalDirectory(tmp_path.joinpath(*["a-directory-with-a-long-name"] * 6))
    if by == "path":
        monkeypatch.setattr(sockets, "_DESCRIPTORS", "/nowhere")
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(journal_dir.directory))  # Also too long, so it is skipped.
        monkeypatch.setattr(tempfile, "tempdir", str(short))
    with journal_dir.listen() as listener:
        assert stat.S_IMODE(journal_dir.socket.lstat().st_mode) == 0o600
        with journal_dir.connect(1.0) as client, listener.accept()[0] as server:
            client.sendall(b"hello")
            assert server.recv(5) == b"hello"
        assert journal_dir.has_owner()
    assert not journal_dir.has_owner()  # The socket file exists, but has no listener.


def test_stale_socket_is_replaced_and_foreign_file_is_kept(journal_dir: JournalDirectory) -> None:
    journal_dir.listen().close()  # Leave a stale socket, as a killed owner would.
    assert journal_dir.socket.is_socket()
    assert not journal_dir.has_owner()
    with journal_dir.listen():
        assert journal_dir.has_owner()
        assert journal_dir.is_reachable()
        journal_dir.socket.unlink()
        assert not journal_dir.has_owner()
        assert not journal_dir.is_reachable()
        journal_dir.restore_socket()
        assert journal_dir.has_owner()
        journal_dir.socket.unlink()
        journal_dir.socket.write_text("another's")
        journal_dir.remove_socket()
        assert journal_dir.socket.exists()
    assert sorted(path.name for path in journal_dir.run.iterdir()) == ["owner.sock"]


def test_start_lock_is_exclusive(journal_dir: JournalDirectory) -> None:
    with journal_dir.try_start_lock() as first, journal_dir.try_start_lock() as second:
        assert (first, second) == (True, False)
    with journal_dir.try_start_lock() as third:
        assert third


def test_startup_status_is_visible_until_cleared(journal_dir: JournalDirectory) -> None:
    journal_dir.prepare()
    assert journal_dir.read_startup_status() is None
    status = StartupStatus(journal_dir)
    status.publish("reading the store", percent=40)
    published = journal_dir.read_startup_status()
    assert published == {"doing": "reading the store", "percent": 40, "pid": os.getpid()}
    status.publish("building its indexes")
    assert journal_dir.read_startup_status() == {"doing": "building its indexes", "pid": os.getpid()}
    (journal_dir.run / "owner.json").write_text("{")
    assert journal_dir.read_startup_status() is None
    status.clear()
    status.clear()
    assert journal_dir.read_startup_status() is None


def test_startup_status_of_killed_process_is_ignored(journal_dir: JournalDirectory) -> None:
    journal_dir.prepare()
    code = (
        "import sys, time; from pathlib import Path\n"
        "from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus\n"
        "status = StartupStatus(JournalDirectory(Path(sys.argv[1]))); status.publish('reading the store')\n"
        "print(flush=True); time.sleep(60)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(journal_dir.directory)], stdout=subprocess.PIPE, cwd=ROOT
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert journal_dir.read_startup_status() is not None
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # Leave the process as a zombie.
        assert journal_dir.read_startup_status() is None
        assert (journal_dir.run / "owner.json").exists()


def test_log_is_rotated_with_one_backup(
    journal_dir: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "LOG_BYTES", 10)
    for text in (b"first, long enough\n", b"second, long enough\n", b"third\n"):
        fd = journal_dir.open_log()
        os.write(fd, text)
        os.close(fd)
    assert journal_dir.log.read_bytes() == b"third\n"
    assert journal_dir.log.with_name("owner.log.1").read_bytes() == b"second, long enough\n"
    assert journal_dir.read_log_tail() == "third"
