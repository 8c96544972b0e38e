"""Test group commit, which batches the records submitted during one write into the next write."""

from __future__ import annotations

import ctypes
import errno
import queue
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.event_v1 import Inserted
from tests.crash.power_cut import Recorder

from .history import definition


def open_store(path: str, **changes: Any) -> Journal:
    options: dict[str, Any] = {"durability": "write", "writer": "inline", "reserve_bytes": 0}
    return open_journal(path, JournalOptions(**{**options, **changes}))


def insertion(number: int) -> Inserted:
    return Inserted(
        job_id=number.to_bytes(16), at=5, definition=definition(), eligible_at=5, availability_order=number
    )


class Gate(Recorder):
    """A failpoint handler that blocks each write until the test releases a permit."""

    def __init__(self) -> None:
        super().__init__()
        self.entered: queue.Queue[str] = queue.Queue()
        self.permits = threading.Semaphore(0)
        self.fails = False

    def before(self, name: str) -> None:
        self.entered.put(name)
        self.permits.acquire()
        if self.fails:
            raise OSError(errno.EIO, "injected")


@contextmanager
def block_writes() -> Iterator[Gate]:
    gate = Gate()
    with failpoints.arm(gate):
        try:
            yield gate
        finally:
            gate.permits.release(1_000)


def start_thread(target: Any, *args: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=args)
    thread.start()
    return thread


def wait_for_followers(journal: Journal, count: int) -> None:
    deadline = time.monotonic() + 60
    while len(journal._commit._followers) < count:
        assert time.monotonic() < deadline, "Timed out waiting for threads to block on the commit."
        time.sleep(0.001)


def test_subscriber_is_called_once_per_batch(root: str) -> None:
    commits: queue.Queue[tuple[int, BaseException | None]] = queue.Queue()
    with open_store(root) as journal, block_writes() as gate:
        journal.subscribe(lambda durable, error: commits.put((durable, error)))
        journal.submit([insertion(1)])
        gate.entered.get()
        for number in range(2, 6):
            journal.submit([insertion(number)])
        assert commits.empty()
        gate.permits.release()
        assert commits.get() == (1, None)
        gate.permits.release()
        assert commits.get() == (5, None)
    with open_store(root) as journal:
        assert journal.recovered.records == 5


def test_subscribing_writes_pending_records(root: str) -> None:
    commits: queue.Queue[int] = queue.Queue()
    with open_store(root) as journal:
        journal.submit([insertion(1)])
        unsubscribe = journal.subscribe(lambda durable, error: commits.put(durable))
        assert commits.get() == 1
        unsubscribe()
        journal.append([insertion(2)])
        assert commits.empty()


def test_subscriber_receives_write_error(root: str) -> None:
    commits: queue.Queue[tuple[int, BaseException | None]] = queue.Queue()
    journal = open_store(root)
    with block_writes() as gate:
        journal.subscribe(lambda durable, error: commits.put((durable, error)))
        sequence = journal.submit([insertion(1)])
        gate.fails = True
        gate.permits.release()
        durable, error = commits.get()
        assert durable < sequence
        assert isinstance(error, JournalError)
        assert error.refusal == "eio"
        for call in (lambda: journal.submit([insertion(2)]), lambda: journal.wait(sequence)):
            with pytest.raises(JournalError) as caught:
                call()
            assert caught.value.refusal == "poisoned"
    journal.close()


def test_failing_subscriber_does_not_affect_writes_or_other_subscribers(
    root: str, caplog: pytest.LogCaptureFixture
) -> None:
    commits: queue.Queue[int] = queue.Queue()

    def broken(durable: int, error: BaseException | None) -> None:
        raise ValueError(durable)

    with open_store(root) as journal:
        journal.subscribe(broken)
        journal.subscribe(lambda durable, error: commits.put(durable))
        journal.append([insertion(1)])
        journal.append([insertion(2)])
        assert (commits.get(), commits.get()) == (1, 2)
    assert "A journal commit callback failed" in caplog.text


@pytest.mark.parametrize("has_subscriber", [False, True])
def test_lock_holder_can_wait_while_another_thread_writes(root: str, has_subscriber: bool) -> None:
    with open_store(root) as journal, block_writes() as gate:
        if has_subscriber:
            journal.subscribe(lambda durable, error: None)
        first = start_thread(journal.append, [insertion(1)])
        gate.entered.get()

        def append_under_lock() -> None:
            with journal.lock:
                journal.append([insertion(2)])

        second = start_thread(append_under_lock)
        wait_for_followers(journal, 2 if has_subscriber else 1)
        gate.permits.release(2)
        first.join()
        second.join()
    with open_store(root) as journal:
        assert journal.recovered.records == 2


@pytest.mark.parametrize("interrupted", [2, 3], ids=["next writer", "waiter"])
def test_interrupted_waiter_does_not_block_other_waiters(root: str, interrupted: int) -> None:
    outcomes: list[str] = []

    def append(number: int) -> None:
        try:
            journal.append([insertion(number)])
            outcomes.append(f"{number} done")
        except KeyboardInterrupt:
            outcomes.append(f"{number} interrupted")

    with open_store(root) as journal, block_writes() as gate:
        threads = {1: start_thread(append, 1)}
        gate.entered.get()
        for number in (2, 3, 4, 5):
            threads[number] = start_thread(append, number)
            wait_for_followers(journal, number - 1)
        # The exception is raised when the thread wakes up. At that point thread 2 must write the next
        # batch, and thread 3 must wake thread 4.
        ctypes.pythonapi.PyThreadState_SetAsyncExc(
            ctypes.c_ulong(threads[interrupted].ident or 0), ctypes.py_object(KeyboardInterrupt)
        )
        gate.permits.release(2)
        for thread in threads.values():
            thread.join()
    others = [number for number in threads if number != interrupted]
    assert sorted(outcomes) == sorted(
        [f"{interrupted} interrupted", *(f"{number} done" for number in others)]
    )
    with open_store(root) as journal:
        assert journal.recovered.records == 5
