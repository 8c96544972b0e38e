"""Test connecting to a journal owner that is running, starting or absent."""

from __future__ import annotations

import contextlib
import fcntl
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from django_belay.exceptions import Unavailable
from django_belay.storage.journal.files import layout
from django_belay.storage.journal.rpc import connector
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus


class FakeTime:
    """A replacement for the time module whose clock only advances in sleep()."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    clock = FakeTime()
    monkeypatch.setattr(connector, "time", clock)
    return clock


@pytest.fixture
def journal_dir(tmp_path: Path) -> JournalDirectory:
    return JournalDirectory(tmp_path / "belay")


@pytest.fixture
def serve(journal_dir: JournalDirectory) -> Iterator[Callable[[], None]]:
    """A function that starts listening on the owner's socket, without ever responding."""
    with contextlib.ExitStack() as opened:

        def start() -> None:
            journal_dir.store.mkdir(parents=True, exist_ok=True)  # An owner opens the store first.
            opened.enter_context(journal_dir.listen())

        yield start


def test_connects_to_running_owner(journal_dir: JournalDirectory, serve: Callable[[], None]) -> None:
    serve()
    with Connector(journal_dir, start=None)(1.0) as connection:
        assert isinstance(connection, socket.socket)


def test_fails_immediately_if_owner_cannot_be_started(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    with pytest.raises(Unavailable, match="belay_journal serve"):
        Connector(journal_dir, start=None)(5.0)
    assert clock.now == 0


def test_start_timeout_suggests_retry_and_quotes_log(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    journal_dir.prepare()
    journal_dir.log.write_text("Process 7 exited.\n", encoding="utf-8")  # Left by a previous owner.
    with pytest.raises(
        Unavailable,
        match=r"Try again later\. If the problem persists, check .*owner\.log, .* 'Process 7 exited",
    ):
        Connector(journal_dir, start=lambda: None)(0.1)


def test_starts_owner_and_waits_for_it(
    journal_dir: JournalDirectory, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "RESTART_S", 60.0)
    started: list[threading.Timer] = []

    def start() -> None:
        started.append(threading.Timer(0.1, serve))
        started[-1].start()

    Connector(journal_dir, start=start)(30.0).close()
    started[0].join()
    assert len(started) == 1


def test_concurrent_clients_start_one_owner(
    journal_dir: JournalDirectory, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "RESTART_S", 60.0)
    started: list[threading.Timer] = []
    barrier = threading.Barrier(20)

    def start() -> None:
        started.append(threading.Timer(0.1, serve))
        started[-1].start()

    connectors = [Connector(journal_dir, start=start) for _ in range(5)]  # Each represents a process.

    def connect(number: int) -> None:
        barrier.wait()
        connectors[number % 5](30.0).close()

    with ThreadPoolExecutor(20) as pool:
        list(pool.map(connect, range(20)))
    started[0].join()
    assert len(started) == 1


def test_timeout_reports_progress_of_starting_owner(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    started: list[int] = []
    journal_dir.prepare()
    status = StartupStatus(journal_dir)
    status.publish("reading the store", percent=40)
    with pytest.raises(Unavailable, match=r"is reading the store \(40% done\)"):
        Connector(journal_dir, start=lambda: started.append(1))(0.1)
    with pytest.raises(Unavailable, match=r"40% done"):
        Connector(journal_dir, start=None)(0.1)
    assert started == []
    status.clear()


def test_owner_is_not_started_while_store_is_locked(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    started: list[int] = []
    journal_dir.store.mkdir(parents=True)
    with (journal_dir.store / layout.LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Unavailable, match="is locked by a process"):
            Connector(journal_dir, start=lambda: started.append(1))(0.1)
        assert started == []
    with pytest.raises(Unavailable):
        Connector(journal_dir, start=lambda: started.append(1))(0.1)
    assert started == [1]


def test_missing_store_is_not_recreated(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    """If the volume was unmounted, jobs in a new store would be lost when it is mounted again."""
    started: list[int] = []
    journal_dir.store.mkdir(parents=True)
    connect = Connector(journal_dir, start=lambda: started.append(1))
    listener = journal_dir.listen()
    connect(1.0).close()
    listener.close()
    journal_dir.directory.rename(journal_dir.directory.with_name("elsewhere"))
    with pytest.raises(Unavailable, match="no longer exists"):
        connect(0.1)
    assert started == []
    journal_dir.directory.with_name("elsewhere").rename(journal_dir.directory)
    with pytest.raises(Unavailable, match="was started"):
        connect(0.1)
    assert started == [1]


def test_start_delay_lets_another_client_start_owner(
    journal_dir: JournalDirectory, clock: FakeTime, serve: Callable[[], None]
) -> None:
    started: list[int] = []
    delayed = Connector(journal_dir, start=lambda: started.append(1), after_s=0.5)
    with pytest.raises(Unavailable):
        delayed(0.1)
    Connector(journal_dir, start=serve)(5.0).close()
    delayed(5.0).close()
    assert started == []


def test_failed_start_is_retried_with_backoff(
    journal_dir: JournalDirectory, clock: FakeTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "RESTART_S", 0.05)
    started: list[float] = []
    journal_dir.prepare()
    journal_dir.log.write_text("Traceback\nConfigurationError: no such setting\n")
    connect = Connector(journal_dir, start=lambda: started.append(clock.now))
    with pytest.raises(Unavailable, match="ConfigurationError: no such setting"):
        connect(0.3)
    assert started == pytest.approx([0, 0.05, 0.15], abs=0.04)


@pytest.mark.parametrize(("exits_at", "restarts_at"), [(0, 2), (9, 9), (600, 15)])
def test_started_process_is_replaced_only_if_it_exits_or_stalls(
    journal_dir: JournalDirectory, clock: FakeTime, exits_at: int, restarts_at: int
) -> None:
    started: list[float] = []

    def start():
        started.append(clock.now)
        return SimpleNamespace(poll=lambda: None if clock.now < exits_at else 1)

    connect = Connector(journal_dir, start=start)
    for _ in range(4):
        with pytest.raises(Unavailable):
            connect(4.0)
    assert started[:2] == pytest.approx([0, restarts_at], abs=0.1)


def test_owner_that_has_served_is_replaced_at_once(journal_dir: JournalDirectory, clock: FakeTime) -> None:
    listeners: list[socket.socket] = []

    def start():
        listeners.append(journal_dir.listen())
        return SimpleNamespace(poll=lambda: None)  # As in a fork of the process that started it.

    journal_dir.prepare()
    journal_dir.store.mkdir(exist_ok=True)
    connect = Connector(journal_dir, start=start)
    for _ in range(2):
        connect(1.0).close()
        listeners[-1].close()
    assert len(listeners) == 2


def test_backoff_of_one_client_does_not_delay_others(
    journal_dir: JournalDirectory, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = threading.Event()
    monkeypatch.setattr(connector, "RESTART_S", 60.0)
    failing = Connector(journal_dir, start=tried.set)  # Retries after a minute.
    monkeypatch.setattr(connector, "RESTART_S", 0.1)
    waiting = threading.Thread(target=lambda: failing(60.0).close())
    waiting.start()
    tried.wait()
    Connector(journal_dir, start=serve)(30.0).close()
    waiting.join()


def test_stalled_starter_is_ignored_after_timeout(
    journal_dir: JournalDirectory, clock: FakeTime, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "START_TIMEOUT_S", 0.3)
    with journal_dir.try_start_lock():  # Simulate a stalled process.
        connect = Connector(journal_dir, start=serve)
        with pytest.raises(Unavailable):
            connect(0.1)
        connect(5.0).close()


FORK_SCRIPT = """
import os, signal, sys, threading
from pathlib import Path
from django_belay.storage.journal.rpc import connector
from django_belay.storage.journal.rpc.directory import JournalDirectory

connector.RESTART_S = 0.1
journal_dir, parent = JournalDirectory(Path(sys.argv[1])), os.getpid()
starting, listeners = threading.Event(), []

def start():
    if os.getpid() == parent:
        starting.set()  # The parent's owner never starts.
    else:
        listeners.append(journal_dir.listen())

connect = connector.Connector(journal_dir, start=start)
threading.Thread(target=lambda: connect(60.0), daemon=True).start()
starting.wait()
child = os.fork()
if not child:
    signal.alarm(30)
    connect(20.0).close()
    os._exit(0)
os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_child_forked_during_start_can_start_owner(journal_dir: JournalDirectory) -> None:
    process = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_SCRIPT, str(journal_dir.directory)],
        capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr


def test_caller_that_may_not_wait_gives_up_on_an_opening_store(
    journal_dir: JournalDirectory, clock: FakeTime
) -> None:
    """It allows an owner that it has started a short time to open the store, once."""
    status = StartupStatus(journal_dir)

    def start():
        status.publish("reading the store", percent=40)
        return SimpleNamespace(poll=lambda: None)

    connect = Connector(journal_dir, start=start, may_wait=lambda: False)
    for _ in range(3):
        with pytest.raises(Unavailable, match="40% done"):
            connect(60.0)
        assert clock.now == pytest.approx(connector.QUICK_OPEN_S, abs=0.2)
    status.clear()


def test_caller_that_may_not_wait_gets_the_owner_that_another_caller_starts(
    journal_dir: JournalDirectory, serve: Callable[[], None], clock: FakeTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sleep(seconds: float) -> None:
        clock.now += seconds
        if clock.now > 2 * connector.QUICK_OPEN_S:  # Importing the project has taken this long.
            serve()

    monkeypatch.setattr(clock, "sleep", sleep)
    with journal_dir.try_start_lock():
        Connector(journal_dir, start=pytest.fail, may_wait=lambda: False)(60.0).close()
