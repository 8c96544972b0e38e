"""Combine concurrent requests from many threads into one statement.

A worker process may record steps from hundreds of threads. Batching the waiting requests replaces a commit
and a thread switch per request with one per batch.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

Q = TypeVar("Q")
R = TypeVar("R")

#: The maximum number of concurrent statements. Another starts only if the running ones are slow, because
#: running one at a time gives the largest batches.
MAX_IN_FLIGHT = 4
#: How long a request waits for a running statement before another statement is started.
SLOW_S = 0.05
#: The maximum number of requests per statement.
MAX_BATCH_SIZE = 100


class RunSeparately(Exception):
    """A batch result indicating that the request would block the batch and must run separately."""


class Coalescer(Generic[Q, R]):
    """A batcher for requests from multiple threads.

    A request runs immediately if no statement is running. Otherwise it waits until a statement finishes or
    becomes slow. The first waiting thread then becomes the leader and runs the batch.

    Args:
        run_one: Runs a single request and may block. Used when ``run_batch`` raises an exception or returns
            ``RunSeparately`` for the request.
        run_batch: Runs requests in one transaction and returns a result or an exception for each, in order.
        key: Returns a request's key. Requests with the same key never share a batch.
    """

    def __init__(
        self,
        run_one: Callable[[Q], R],
        run_batch: Callable[[Sequence[Q]], Sequence[R | Exception]],
        *,
        key: Callable[[Q], Hashable],
    ) -> None:
        self._run_one = run_one
        self._run_batch = run_batch
        self._key = key
        self._lock = threading.Lock()
        self._in_flight = 0
        self._waiting: deque[_Request[Q, R]] = deque()

    def submit(self, query: Q) -> R:
        """Run a request and return its result, or raise its exception."""
        request = self._enqueue(query)
        try:
            while not request.gate.acquire(timeout=SLOW_S):
                self._send_next()
        except BaseException:  # If this thread is interrupted, others must not wait for it as their leader.
            self._withdraw(request)
            raise
        if request.batch is not None:
            self._lead(request.batch)
        return request.get_result() if request.has_result else self._run_one(query)

    def _enqueue(self, query: Q) -> _Request[Q, R]:
        """Queue a request, or make it a leader immediately if nothing is running or waiting."""
        request: _Request[Q, R] = _Request(query)
        with self._lock:
            if self._in_flight or self._waiting:
                self._waiting.append(request)
            else:
                self._in_flight += 1
                request.batch = [request]
                request.gate.release()
        return request

    def _lead(self, batch: Sequence[_Request[Q, R]]) -> None:
        """Run a batch in this thread, then wake the other threads in the batch."""
        try:
            # If the batch fails, each thread runs its own request and gets its own exception.
            with suppress(Exception):
                self._resolve(batch)
        finally:
            for other in batch[1:]:
                other.gate.release()
            self._finish_batch()

    def _resolve(self, batch: Sequence[_Request[Q, R]]) -> None:
        results = self._run_batch([request.query for request in batch])
        for request, result in zip(batch, results, strict=True):
            request.result = result
            request.has_result = not isinstance(result, RunSeparately)

    def _withdraw(self, request: _Request[Q, R]) -> None:
        """Withdraw a request. If it was leading a batch, the other requests run separately."""
        with self._lock:
            if request in self._waiting:
                self._waiting.remove(request)
                return
            batch = request.batch
        if batch is not None:
            for other in batch[1:]:
                other.gate.release()
            self._finish_batch()

    def _finish_batch(self) -> None:
        with self._lock:
            self._in_flight -= 1
        self._send_next()

    def _send_next(self) -> None:
        """Assign a batch to the first waiting thread, unless too many statements are running."""
        with self._lock:
            if not self._waiting or self._in_flight >= MAX_IN_FLIGHT:
                return
            self._in_flight += 1
            leader = self._waiting[0]
            leader.batch = self._take_batch()
        leader.gate.release()

    def _take_batch(self) -> list[_Request[Q, R]]:
        batch: dict[Hashable, _Request[Q, R]] = {}
        remaining: deque[_Request[Q, R]] = deque()
        for request in self._waiting:
            key = self._key(request.query)
            if len(batch) < MAX_BATCH_SIZE and key not in batch:
                batch[key] = request
            else:
                remaining.append(request)
        self._waiting = remaining
        return list(batch.values())


class _Request(Generic[Q, R]):
    """A request whose thread blocks on ``gate`` until its batch has run or it becomes the leader."""

    __slots__ = ("batch", "gate", "has_result", "query", "result")

    def __init__(self, query: Q) -> None:
        self.query = query
        self.gate = threading.Lock()
        self.gate.acquire()
        self.batch: list[_Request[Q, R]] | None = None
        self.result: R | Exception | None = None
        self.has_result = False

    def get_result(self) -> R:
        """Return the result, or raise it if it is an exception."""
        if isinstance(self.result, Exception):
            raise self.result
        return self.result  # type: ignore[return-value]
