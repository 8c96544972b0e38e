"""Combine concurrent requests from many threads into one statement.

A worker process may record steps from hundreds of threads. Batching the waiting requests replaces a commit
and a thread switch per request with one per batch.
"""

import threading
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress

from django_belay.storage.base.job_transaction import find_job_transaction

#: The number of batches among which busy threads are divided, so that some run while the others wait for the
#: database. Fewer batches would leave the process idle, and more would cost more than they gain.
OVERLAP = 3
#: The maximum number of concurrent statements, which is reached only if they are slow.
MAX_IN_FLIGHT = 4
#: How long a request waits for a running statement before another statement is started.
SLOW_S = 0.05
#: The maximum number of requests per statement.
MAX_BATCH_SIZE = 100


class RunSeparately(Exception):
    """A batch result indicating that the request would block the batch and must run separately."""


_NO_RESULT = RunSeparately()


class Coalescer[Q, R]:
    """A batcher for requests from multiple threads.

    A request waits until a batch finishes or becomes slow, or until the waiting requests are enough for one of
    ``overlap`` equal batches. One of their threads then becomes the leader and runs the batch. A single
    request therefore runs immediately.

    The threads of a batch wake each other in turn, and the last one wakes the next leader. They therefore do
    not all compete for the GIL.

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
        overlap: int = OVERLAP,
    ) -> None:
        self._run_one = run_one
        self._run_batch = run_batch
        self._key = key
        self._overlap = overlap
        self._lock = threading.Lock()
        self._batches: list[list[_Request[Q, R]]] = []
        self._waiting: list[_Request[Q, R]] = []

    def submit(self, query: Q) -> R:
        """Run a request and return its result, or raise its exception."""
        if find_job_transaction():
            return self._run_one(query)
        request: _Request[Q, R] = _Request(query)
        try:
            with self._lock:
                if self._completes_batch():
                    self._waiting.insert(0, request)  # Leading the batch saves a thread switch.
                    self._wake_leader()
                else:
                    self._waiting.append(request)
            while not request.gate.acquire(timeout=SLOW_S):
                with self._lock:
                    self._wake_leader()
            if request.is_leader:
                # If the batch fails, each thread runs its own request and gets its own exception.
                with suppress(Exception):
                    batch = self._fill_batch(request)
                    for one, result in zip(batch, self._run_batch([one.query for one in batch]), strict=True):
                        one.result = result
        finally:
            self._leave(request)
        if not isinstance(request.result, Exception):
            return request.result
        if isinstance(request.result, RunSeparately):
            return self._run_one(query)
        raise request.result

    def _completes_batch(self) -> bool:
        """Return whether one more request is enough to start a batch. Requires the lock."""
        if len(self._batches) >= self._overlap or (self._waiting and self._waiting[0].is_leader):
            return False
        return (len(self._waiting) + 1) * (self._overlap - 1) >= sum(map(len, self._batches))

    def _wake_leader(self) -> None:
        """Let the first waiting thread start a batch, unless too many are running. Requires the lock."""
        if self._waiting and not self._waiting[0].is_leader and len(self._batches) < MAX_IN_FLIGHT:
            leader = self._waiting[0]
            leader.is_leader, leader.batch = True, [leader]
            self._batches.append(leader.batch)
            leader.gate.release()

    def _fill_batch(self, leader: _Request[Q, R]) -> list[_Request[Q, R]]:
        batch, keys = leader.batch, {self._key(leader.query)}
        with self._lock:
            for request in self._waiting:
                if len(batch) < MAX_BATCH_SIZE and (key := self._key(request.query)) not in keys:
                    keys.add(key)
                    batch.append(request)
                    request.batch = batch
            self._waiting = [request for request in self._waiting if not request.batch]
            return batch.copy()

    def _leave(self, request: _Request[Q, R]) -> None:
        """Remove a finished or interrupted request. If it was first in its batch, wake the next thread."""
        with self._lock:
            if request in self._waiting:
                self._waiting.remove(request)
            if not (batch := request.batch):
                return
            was_first = batch[0] is request
            batch.remove(request)
            if not batch:
                self._batches.remove(batch)
                self._wake_leader()
            elif was_first:
                batch[0].gate.release()


class _Request[Q, R]:
    """A request whose thread blocks on ``gate`` until its batch has run or it becomes the leader."""

    __slots__ = ("batch", "gate", "is_leader", "query", "result")

    def __init__(self, query: Q) -> None:
        self.query = query
        self.gate = threading.Lock()
        self.gate.acquire()
        self.batch: list[_Request[Q, R]] = []
        self.is_leader = False
        self.result: R | Exception = _NO_RESULT
