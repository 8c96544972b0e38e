"""Combining requests from many threads into few statements."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Sequence
from typing import Any

import pytest

from django_belay.storage.postgres import coalescing
from django_belay.storage.postgres.coalescing import Coalescer
from tests.crash.waiting import wait_until


class Server:
    """A fake database that squares numbers. Each statement blocks until ``go`` is released."""

    def __init__(self) -> None:
        self.statements: list[list[int]] = []
        self.arrived = threading.Semaphore(0)
        self.go = threading.Semaphore(0)
        self.broken = False

    def run_one(self, number: int) -> int:
        return self._execute([number])[0]

    def run_batch(self, numbers: Sequence[int]) -> list[int | Exception]:
        if self.broken:
            self.statements.append(list(numbers))
            raise RuntimeError("the statement failed")
        return [LookupError(str(n)) if n < 0 else n * n for n in self._execute(list(numbers), squared=False)]

    def _execute(self, numbers: list[int], *, squared: bool = True) -> list[int]:
        self.statements.append(numbers)
        self.arrived.release()
        assert self.go.acquire(timeout=20)
        if squared and numbers[0] < 0:
            raise LookupError(str(numbers[0]))
        return [n * n for n in numbers] if squared else numbers


class Callers:
    """Submits each request in its own thread and collects the results."""

    def __init__(self, coalescer: Coalescer[int, int]) -> None:
        self._coalescer = coalescer
        self.results: dict[int, Any] = {}
        self._threads: list[threading.Thread] = []

    def submit(self, number: int) -> None:
        thread = threading.Thread(target=self._submit, args=(number,), daemon=True)
        self._threads.append(thread)
        thread.start()

    def _submit(self, number: int) -> None:
        try:
            self.results[number] = self._coalescer.submit(number)
        except Exception as error:
            self.results[number] = repr(error)

    def join(self) -> None:
        for thread in self._threads:
            thread.join(20)
            assert not thread.is_alive()


@pytest.fixture
def server() -> Server:
    return Server()


def queue_requests(
    server: Server, numbers: Sequence[int], key: Any = lambda n: n, running: int = coalescing.MAX_IN_FLIGHT
) -> tuple[Callers, Coalescer[int, int]]:
    """Start ``running`` statements, then queue requests for ``numbers`` behind them."""
    coalescer: Coalescer[int, int] = Coalescer(server.run_one, server.run_batch, key=key)
    callers = Callers(coalescer)
    for number in range(running):
        callers.submit(1001 + number)
        assert server.arrived.acquire(timeout=20)
    for number in numbers:
        callers.submit(number)
    wait_until(lambda: len(coalescer._waiting) == len(numbers))
    return callers, coalescer


def test_single_request_runs_immediately(server: Server) -> None:
    server.go.release()
    assert Coalescer(server.run_one, server.run_batch, key=lambda n: n).submit(3) == 9
    assert server.statements == [[3]]


def test_waiting_requests_are_batched(server: Server) -> None:
    callers, _ = queue_requests(server, range(10))
    server.go.release(coalescing.MAX_IN_FLIGHT + 1)
    callers.join()
    assert {n: callers.results[n] for n in range(10)} == {n: n * n for n in range(10)}
    assert [len(numbers) for numbers in server.statements] == [*[1] * coalescing.MAX_IN_FLIGHT, 10]


def test_each_request_gets_its_own_error(server: Server) -> None:
    callers, _ = queue_requests(server, [-1, 2, -3])
    server.go.release(coalescing.MAX_IN_FLIGHT + 1)
    callers.join()
    assert [callers.results[n] for n in (-1, 2, -3)] == ["LookupError('-1')", 4, "LookupError('-3')"]


def test_failed_batch_is_retried_individually(server: Server) -> None:
    callers, coalescer = queue_requests(server, [-1, 2, 3])
    server.broken = True
    server.go.release(10)
    callers.join()
    assert [callers.results[n] for n in (-1, 2, 3)] == ["LookupError('-1')", 4, 9]
    assert coalescer.submit(5) == 25


def test_requests_with_the_same_key_are_not_batched(server: Server) -> None:
    callers, _ = queue_requests(server, [1, 3, 2], key=lambda n: n % 2)
    server.go.release(10)
    callers.join()
    assert sorted(len(numbers) for numbers in server.statements[coalescing.MAX_IN_FLIGHT :]) == [1, 2]
    assert {n: callers.results[n] for n in (1, 2, 3)} == {1: 1, 2: 4, 3: 9}


def test_batch_size_is_limited(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coalescing, "MAX_BATCH_SIZE", 4)
    callers, _ = queue_requests(server, range(10))
    server.go.release(20)
    callers.join()
    assert max(map(len, server.statements)) == 4
    assert len(callers.results) == 10 + coalescing.MAX_IN_FLIGHT


def test_enough_requests_start_a_batch_beside_a_running_one(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coalescing, "SLOW_S", 60)
    callers, coalescer = queue_requests(server, range(6), running=coalescing.OVERLAP)
    server.go.release()
    assert server.arrived.acquire(timeout=20)
    server.go.release(coalescing.OVERLAP - 1)
    wait_until(lambda: len(coalescer._batches) == 1)
    for number in (7, 8, 9):
        callers.submit(number)
    assert server.arrived.acquire(timeout=20)
    server.go.release(2)
    callers.join()
    assert [sorted(numbers) for numbers in server.statements[-2:]] == [list(range(6)), [7, 8, 9]]


def test_slow_statement_does_not_block_others(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coalescing, "OVERLAP", 1)
    callers = Callers(Coalescer(server.run_one, server.run_batch, key=lambda n: n))
    callers.submit(1)
    assert server.arrived.acquire(timeout=20)
    callers.submit(2)
    assert server.arrived.acquire(timeout=20)  # The first statement is still running.
    server.go.release(2)
    callers.join()
    assert callers.results == {1: 1, 2: 4}


def test_interrupted_waiter_does_not_block_others(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coalescing, "MAX_IN_FLIGHT", 1)  # Keep the second request waiting.
    coalescer: Coalescer[int, int] = Coalescer(server.run_one, server.run_batch, key=lambda n: n)
    callers = Callers(coalescer)
    callers.submit(1)
    assert server.arrived.acquire(timeout=20)
    interrupted = threading.Event()

    def submit() -> None:
        try:
            coalescer.submit(2)
        except KeyboardInterrupt:
            interrupted.set()

    thread = threading.Thread(target=submit)
    thread.start()
    while not coalescer._waiting:
        threading.Event().wait(0.001)
    send = ctypes.pythonapi.PyThreadState_SetAsyncExc
    send(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(KeyboardInterrupt))
    assert interrupted.wait(20)
    thread.join(20)
    callers.submit(3)
    server.go.release(10)
    callers.join()
    assert callers.results == {1: 1, 3: 9}
