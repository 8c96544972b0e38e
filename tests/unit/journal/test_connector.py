"""Reaching an owner: the one that is there, one on its way, one that has to be started."""

from __future__ import annotations

import contextlib
import fcntl
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_belay.exceptions import Unavailable
from django_belay.storage.journal.files import layout
from django_belay.storage.journal.rpc import connector
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory, StartupStatus


@pytest.fixture
def place(tmp_path: Path) -> JournalDirectory:
    return JournalDirectory(tmp_path / "belay")


@pytest.fixture
def serve(place: JournalDirectory) -> Iterator[Callable[[], None]]:
    """Starts an owner that takes connections and says nothing."""
    with contextlib.ExitStack() as opened:

        def start() -> None:
            opened.enter_context(place.listen())

        yield start


def test_owner_that_is_there_is_reached(place: JournalDirectory, serve: Callable[[], None]) -> None:
    serve()
    with Connector(place, start=None)(1.0) as connection:
        assert isinstance(connection, socket.socket)


def test_without_a_start_the_way_on_is_named(place: JournalDirectory) -> None:
    with pytest.raises(Unavailable, match="belay_journal serve"):
        Connector(place, start=None)(5.0)  # at once: there is nothing to wait for


def test_owner_that_does_not_come_up_in_time_may_come_up_later(place: JournalDirectory) -> None:
    place.prepare()
    place.log.write_text("process 7 gives the journal up\n", encoding="utf-8")  # an earlier owner's
    with pytest.raises(
        Unavailable, match=r"nothing was sent, try again later; if it lasts, .*: process 7 gives"
    ):
        Connector(place, start=lambda: None)(0.1)


def test_owner_is_started_and_waited_for(place: JournalDirectory, serve: Callable[[], None]) -> None:
    started: list[threading.Timer] = []

    def start() -> None:
        started.append(threading.Timer(0.1, serve))
        started[-1].start()

    Connector(place, start=start)(5.0).close()
    assert len(started) == 1


def test_of_all_that_dial_one_starts(place: JournalDirectory, serve: Callable[[], None]) -> None:
    started: list[int] = []
    barrier = threading.Barrier(20)

    def start() -> None:
        started.append(1)
        threading.Timer(0.1, serve).start()

    dialers = [Connector(place, start=start) for _ in range(5)]  # as many processes

    def dial(number: int) -> None:
        barrier.wait()
        dialers[number % 5](5.0).close()

    threads = [threading.Thread(target=dial, args=(number,)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert started == [1]


def test_opening_owner_is_waited_for_and_named(place: JournalDirectory) -> None:
    started: list[int] = []
    place.prepare()
    word = StartupStatus(place)
    word.publish("reading the store", percent=40)
    with pytest.raises(Unavailable, match=r"is reading the store \(40 % done\)"):
        Connector(place, start=lambda: started.append(1))(0.1)
    with pytest.raises(Unavailable, match=r"40 % done"):
        Connector(place, start=None)(0.1)
    assert started == []
    word.clear()


def test_nobody_is_started_for_a_store_that_a_process_still_holds(place: JournalDirectory) -> None:
    started: list[int] = []
    place.store.mkdir(parents=True)
    with (place.store / layout.LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Unavailable, match="a process holds its store"):
            Connector(place, start=lambda: started.append(1))(0.1)
        assert started == []
    with pytest.raises(Unavailable):
        Connector(place, start=lambda: started.append(1))(0.1)
    assert started == [1]


def test_no_other_store_is_made_where_one_was_that_is_gone(place: JournalDirectory) -> None:
    """An unmounted volume leaves an empty directory: what is enqueued there would be lost with the next mount."""
    started: list[int] = []
    place.store.mkdir(parents=True)
    dial = Connector(place, start=lambda: started.append(1))
    listener = place.listen()
    dial(1.0).close()
    listener.close()
    place.directory.rename(place.directory.with_name("elsewhere"))
    with pytest.raises(Unavailable, match="is gone"):
        dial(0.1)
    assert started == []
    place.directory.with_name("elsewhere").rename(place.directory)
    with pytest.raises(Unavailable, match="was started"):
        dial(0.1)
    assert started == [1]


def test_who_is_slow_at_it_leaves_the_start_to_others_for_a_while(
    place: JournalDirectory, serve: Callable[[], None]
) -> None:
    started: list[int] = []
    slow = Connector(place, start=lambda: started.append(1), after_s=0.5)
    with pytest.raises(Unavailable):
        slow(0.1)
    Connector(place, start=serve)(5.0).close()
    slow(5.0).close()
    assert started == []


def test_owner_that_does_not_come_up_is_started_again_later(
    place: JournalDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "RESTART_S", 0.05)
    started: list[int] = []
    place.prepare()
    place.log.write_text("Traceback\nConfigurationError: no such setting\n")
    dialer = Connector(place, start=lambda: started.append(1))
    with pytest.raises(Unavailable, match="ConfigurationError: no such setting"):
        dialer(0.4)
    assert 2 <= len(started) <= 4  # after 0.05, 0.1, 0.2 seconds


def test_others_do_not_wait_as_long_as_the_one_who_could_not_start(
    place: JournalDirectory, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = threading.Event()
    monkeypatch.setattr(connector, "RESTART_S", 60.0)
    unlucky = Connector(place, start=tried.set)  # tries again in a minute
    monkeypatch.setattr(connector, "RESTART_S", 0.1)
    waiting = threading.Thread(target=lambda: unlucky(30.0).close())
    waiting.start()
    tried.wait()
    Connector(place, start=serve)(5.0).close()
    waiting.join()


def test_starter_that_was_stopped_is_not_waited_for_for_ever(
    place: JournalDirectory, serve: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "START_TIMEOUT_S", 0.3)
    with place.try_start_lock():  # another process, which does not go on
        dialer = Connector(place, start=serve)
        with pytest.raises(Unavailable):
            dialer(0.1)
        dialer(5.0).close()


_FORKING = """
import os, signal, sys, threading
from pathlib import Path
from django_belay.storage.journal.files import layout
from django_belay.storage.journal.rpc import dialing
from django_belay.storage.journal.rpc.directory import Place

dialing.RESTART_S = 0.1
place, parent = Place(Path(sys.argv[1])), os.getpid()
starting, listeners = threading.Event(), []

def start():
    if os.getpid() == parent:
        starting.set()  # and nobody comes up
    else:
        listeners.append(place.listen())

dialer = dialing.Dialer(place, start=start)
threading.Thread(target=lambda: dialer(60.0), daemon=True).start()
starting.wait()
child = os.fork()
if not child:
    signal.alarm(30)
    dialer(20.0).close()
    os._exit(0)
os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_a_child_forked_while_an_owner_is_started_starts_one_itself(place: JournalDirectory) -> None:
    ran = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", _FORKING, str(place.directory)],
        capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
