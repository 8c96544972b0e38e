"""Limits the connections that the jobs of one process hold to one database."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from django_belay.db.job_connections.room import LAST_CONNECTIONS, MINIMUM, WORKER_SHARE
from django_belay.engine.run import Run
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.connections")

#: When isolated jobs begin to run, threads leave this many more for ``STARTING_S``, with one share or several.
MIN_EXPECTED, MAX_EXPECTED = 2, 6
STARTING_S = 15.0
#: An unused connection is closed after this long, also in the process of an isolated job.
IDLE_S = 5.0
#: The capacity of a server with default settings, assumed until the real one is known.
DEFAULT_CAPACITY = 97

_CHECK_S = 0.2
_LONG_WAIT_S = 10.0
_WARNING_INTERVAL_S = 60.0


class ConnectionBudget:
    """Grants connections in the order in which jobs ask for them.

    Args:
        shares: The number of processes and aliases that divide this worker's part of the server.
        configured: The ``JOB_CONNECTIONS`` setting, which replaces the derived limit and ``HIGH_WATER``.
        pool_size: The size of Django's pool, if the database has one.

    Attributes:
        on_wait: Called when a job has begun to wait.
    """

    def __init__(
        self, alias: str, *, shares: int, configured: int | None, pool_size: int | None, logs: bool
    ) -> None:
        self._alias = alias
        self._shares = shares
        self._configured = configured
        self.is_configured = bool(configured)
        self._pool_size = pool_size or math.inf
        self._must_log = logs
        self._limit = self._limit_for(DEFAULT_CAPACITY)
        self._lock = threading.Lock()
        self._waiters: deque[threading.Event] = deque()
        self.on_wait: Callable[[], None] = lambda: None
        self.in_use = 0
        self._reserved = 0
        self._holders: list[Run] = []
        # When isolated jobs began to run after a pause, and when one last finished.
        self._starting_at = self._finished_at = -math.inf
        self._warned_at = -math.inf
        # When the server was last full, and how many connections this process held then.
        self._full_at = -math.inf
        self._held_when_full = 0

    def set_capacity(self, capacity: int | None) -> None:
        """Derive the limit from the server's capacity, which is ``None`` behind a pooler."""
        self._limit = self._limit_for(capacity)
        must_log, self._must_log = self._must_log, False
        if not must_log:
            return
        if self._pool_size < self._limit:
            reason = "the size of Django's pool"
        elif self._configured:
            reason = "JOB_CONNECTIONS"
        else:
            reason = (
                "a connection pooler sets the limit" if capacity is None else f"the server allows {capacity}"
            )
        limit = min(self._limit, self._pool_size)
        logger.info(
            "Connection budget for database %r: %s connections for the jobs of this process (%s).",
            self._alias,
            "unlimited" if limit == math.inf else limit,
            reason,
        )

    def count_reserved_for_others(self) -> int:
        """Return how many of the server's connections must stay free if jobs hold more than one.

        Isolated jobs connect some time after they are admitted. When they begin to run here, every other process
        of this worker and of a second one may be about to connect for one of them and for a thread.
        """
        is_starting = time.monotonic() - self._starting_at < STARTING_S
        expected = MIN_EXPECTED if self._shares == 1 else MAX_EXPECTED
        return LAST_CONNECTIONS + (expected if is_starting else 0)

    def is_exempt(self, opened: int, free: float) -> bool:
        """Return whether jobs may exceed ``HIGH_WATER`` with ``opened`` connections, which leave ``free``."""
        allowed = MINIMUM if free >= self.count_reserved_for_others() else 1
        return min(self.in_use, opened) <= allowed or bool(self._configured)

    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def note_full(self) -> None:
        """Lower the limit to the connections in use. It then grows by one per second."""
        self._full_at, self._held_when_full = time.monotonic(), self.in_use + self._reserved
        self.warn_full()

    def warn_full(self) -> None:
        self._warn(
            "Database %r has few connections left; jobs are waiting for one. "
            "Run fewer worker processes, or set JOB_CONNECTIONS to let jobs go beyond 80%% of the limit."
        )

    def acquire(self, run: Run | None, *, wait: bool) -> None:
        """Count one connection. With ``wait``, first wait for room or until the run is interrupted."""

        def take() -> bool:
            if wait and not (
                self._is_below_minimum() or (self._has_room(1) and self.in_use < self._pool_size)
            ):
                return False
            self.in_use += 1
            return True

        with self._lock:
            if not (wait and self._waiters) and take():
                return
        with run.timeout_paused() if run else nullcontext():
            if not self._wait(take, run, math.inf) and run:
                run.check()

    def release(self) -> None:
        with self._lock:
            self.in_use -= 1
            self._wake_next()

    def count_room(self, count: int, requested: int) -> float:
        """Return how many more processes may ask for ``count``, if others have ``requested`` so many in all.

        One may wait in line for the connections of threads, which would otherwise never leave any.
        """
        free = self._limit - requested
        return max((free - self.in_use) / count, free >= count and requested == self._reserved)

    @contextmanager
    def reserve(self, count: int, run: Run, timeout_s: float) -> Iterator[bool]:
        """Count the connections of another process. Yield whether there was room in time, or ``is_first()``."""

        def take() -> bool:
            granted = self.is_first(run) or self._has_room(count)
            if granted:
                if not self._reserved and time.monotonic() - self._finished_at > IDLE_S:
                    self._starting_at = time.monotonic()
                self._reserved += count
                self._holders.append(run)
            return granted

        with self._lock:
            granted = (self.is_first(run) or not self._waiters) and not run.pending and take()
        granted = granted or self._wait(take, run, timeout_s)
        try:
            yield granted
        finally:
            with self._lock:
                if granted:
                    self._reserved -= count
                    self._holders.remove(run)
                    self._finished_at = time.monotonic()
                self._wake_next()

    def is_first(self, run: Run) -> bool:
        """Return whether an isolated job may exceed the budget, because no other job of its queue has a share.

        ``JOB_CONNECTIONS`` is a limit that the project chose, so with it only one job in all queues may.
        """
        return not any(self._configured or other.job.queue == run.job.queue for other in list(self._holders))

    def _limit_for(self, capacity: int | None) -> float:
        if self._configured or capacity is None:
            return self._configured or math.inf
        return max(MINIMUM, int(capacity * WORKER_SHARE / self._shares))

    def _is_below_minimum(self) -> bool:
        """Return whether a job may connect regardless of the reservations of isolated jobs."""
        was_refused = time.monotonic() - self._full_at < 1  # Jobs then wait in line instead of all retrying.
        return self.in_use < min(1 if was_refused else MINIMUM, self._limit, self._pool_size)

    def _has_room(self, count: int) -> bool:
        held = self.in_use + self._reserved
        recovering = self._held_when_full + time.monotonic() - self._full_at
        return not held or held + count <= min(self._limit, recovering)

    def _wait(self, take: Callable[[], bool], run: Run | None, timeout_s: float) -> bool:
        """Call ``take`` whenever the caller is first in line. Return false on timeout or interruption."""
        started, wakeup = time.monotonic(), threading.Event()
        with self._lock:
            self._waiters.append(wakeup)
        try:
            self.on_wait()
            while not (run and run.pending) and time.monotonic() - started < timeout_s:
                with self._lock:
                    if (self._waiters[0] is wakeup or self._is_below_minimum()) and take():
                        return True
                    wakeup.clear()
                wakeup.wait(_CHECK_S)
                if time.monotonic() - started > _LONG_WAIT_S:
                    self._warn("Jobs are waiting for a free connection to database %r (JOB_CONNECTIONS).")
            return False
        finally:
            with self._lock:
                self._waiters.remove(wakeup)
                self._wake_next()

    def _warn(self, message: str) -> None:
        if time.monotonic() - self._warned_at > _WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            logger.warning(message, self._alias)

    def _wake_next(self) -> None:
        if self._waiters:
            self._waiters[0].set()


def django_pool_size(database: Mapping[str, Any]) -> int | None:
    """Return the maximum size of Django's pool for an entry of ``DATABASES``, if it has a pool."""
    pool = database["OPTIONS"].get("pool")
    if not pool:
        return None
    options: dict[str, int] = {} if pool is True else pool
    return options.get("max_size") or options.get("min_size", 4)
