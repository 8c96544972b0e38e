"""Holds back isolated jobs whose connections would exceed their process's budget or the server's ``room``.

Suppose that the server allows 20 connections and has 15, four of which belong to this worker's task processes.
There is room for one more, so five tasks may run, whether those four processes are now busy or idle.

Beyond that room, each queue may run one job. A job that expects another's result is not that one, because the
other job may be in the same queue. Only a worker's first process takes the server's last connections for an idle
queue, because one job for each queue and process would fill a small server.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager

from django_belay.db.job_connections.pool import Lend, Pool
from django_belay.db.job_connections.postgres import is_server_full
from django_belay.db.job_connections.reports import Reports
from django_belay.db.job_connections.room import MINIMUM, Room
from django_belay.engine.run import Run
from django_belay.storage.postgres.capacity import read_backends
from django_belay.storage.postgres.pooler import is_pooled

#: An isolated job has one connection for the ORM and one for its steps. An extension's task has only the first.
CONNECTIONS_PER_PROCESS = 2
#: How often to count while jobs wait, while they overlap, and while they run one at a time.
WAITING_INTERVAL_S, BUSY_INTERVAL_S, QUIET_INTERVAL_S = 1.0, 3.0, 30.0
#: If the last count is older than this, a job waits for a new one, but for at most ``COUNT_WAIT_S``.
MAX_AGE_S = 6.0
#: This is less than the executor's ``ROOM_S``, or a slow count would release jobs on a server that has room.
COUNT_WAIT_S = 0.8

_CHECK_S = 0.2


class Headroom:
    """Admits isolated jobs in order. It counts in a thread, on the connection that ``lend`` provides."""

    def __init__(self, pool: Pool, reports: Reports, lend: Lend, *, processes: int, is_first: bool) -> None:
        self._is_first = is_first
        self._pool = pool
        self._lend = lend
        self._reports = reports
        self._processes = processes
        self._changed = threading.Condition()
        self._waiters: deque[Run] = deque()
        self._jobs: list[Run] = []
        self.reserved = 0
        self._ceiling = self._last_ceiling = math.inf  # The second leaves only LAST_CONNECTIONS.
        self._is_at_high_water = False  # Otherwise the ceiling may only be leaving room for other workers.
        self._counted_at = -math.inf
        self._counting_since: float | None = None
        self._owners: dict[int, int] = {}  # Job processes, by server process.

    @contextmanager
    def admit(self, run: Run, timeout_s: float) -> Iterator[bool]:
        """Count a job against the server's room and this process's budget. Yield whether both had room in time."""
        count, deadline = _count_connections(run), time.monotonic() + timeout_s
        # This wait is outside the budget's queue, where it would hold up jobs that can reuse a connection.
        if not self._acquire(count, run, timeout_s):
            yield False
            return
        try:
            with self._pool.budget.reserve(count, run, deadline - time.monotonic()) as granted:
                yield granted
        finally:
            self._release(count, run)

    def get_limit(self, run: Run) -> float:
        """Return how many jobs like ``run`` ``admit()`` has room for in its queue, including those that are running."""
        count, queue, budget = _count_connections(run), run.job.queue, self._pool.budget
        in_budget = max(budget.count_room(count, self.reserved), budget.is_first(run))
        return len(self._list_jobs(queue)) + min(self._count_room(count, queue), in_budget)

    def _acquire(self, count: int, run: Run, timeout_s: float) -> bool:
        """Reserve a job's connections. Return false on timeout or interruption."""
        deadline = time.monotonic() + timeout_s
        with self._changed:
            self._waiters.append(run)
            try:
                while not self._may_start(count, run):
                    if run.pending or time.monotonic() >= deadline:
                        return False
                    self._changed.wait(min(_CHECK_S, timeout_s))
                self._jobs.append(run)
                self.reserved += count
                return True
            finally:
                self._waiters.remove(run)
                self._changed.notify_all()

    def _release(self, count: int, run: Run) -> None:
        with self._changed:
            self._jobs.remove(run)
            self.reserved -= count
            self._changed.notify_all()

    def _list_jobs(self, queue: str) -> list[Run]:
        """Return the admitted jobs of a queue."""
        with self._changed:
            return [run for run in self._jobs if run.job.queue == queue]

    def _count_room(self, count: int, queue: str) -> float:
        """Return how many more jobs of a queue the server has room for, if each needs ``count`` connections."""
        with self._changed:
            if not self._applies():
                return math.inf
            self._count_if_due(WAITING_INTERVAL_S)
            has_one = self._is_guaranteed(queue) or self._fits(count, queue)
            return max((self._ceiling - self.reserved) / count, has_one)

    def _applies(self) -> bool:
        return self._pool.is_direct is not False and not self._pool.budget.is_configured

    def _is_guaranteed(self, queue: str) -> bool:
        """Return whether a queue's next job starts whatever the count."""
        jobs = self._list_jobs(queue)
        return all(run.expects_result for run in jobs) if jobs else self._is_first

    def _fits(self, count: int, queue: str) -> bool:
        ceiling = self._ceiling if self._list_jobs(queue) else max(self._ceiling, self._last_ceiling)
        return self.reserved + count <= ceiling

    def _may_start(self, count: int, run: Run) -> bool:
        if not self._applies():
            return True
        queue = run.job.queue
        if self._is_guaranteed(queue):
            self._count_if_due(QUIET_INTERVAL_S)  # This keeps the reports from filling their pipe.
            return True
        return (self._waiters[0] is run or not self._list_jobs(queue)) and self._has_room(count, queue)

    def _has_room(self, count: int, queue: str) -> bool:
        fits = self._fits(count, queue)
        self._count_if_due(BUSY_INTERVAL_S if fits else WAITING_INTERVAL_S)
        now, since = time.monotonic(), self._counting_since
        if since is not None and now - self._counted_at > MAX_AGE_S and now - since < COUNT_WAIT_S:
            return False
        if not fits and self._is_at_high_water:
            self._pool.budget.warn_full()
        return fits

    def _count_if_due(self, interval_s: float) -> None:
        if self._counting_since is None and time.monotonic() - self._counted_at > interval_s:
            try:
                threading.Thread(target=self._update, name="belay-count", daemon=True).start()
            except RuntimeError:  # No thread is available. The next job tries again.
                return
            self._counting_since = time.monotonic()

    def _update(self) -> None:
        try:
            room = self._count()
            ceilings, self._is_at_high_water = self._find_ceilings(room), room.below_high_water < MINIMUM
        except Exception as error:  # A job that needs the database reports the error itself.
            self._is_at_high_water = is_server_full(error)
            ceilings = (0, 0) if self._is_at_high_water else (math.inf, math.inf)
        with self._changed:
            self._ceiling, self._last_ceiling = ceilings
            self._counted_at, self._counting_since = time.monotonic(), None
            self._changed.notify_all()

    def _count(self) -> Room:
        """Renew the pool's count and return it, and forget the connections that have closed."""
        with self._lend() as connection:
            if self._pool.is_direct is None and is_pooled(connection):
                return Room()
            self._owners.update(self._reports.read())
            # In this order, a connection that opens or closes meanwhile counts as another client's.
            room, backends = self._pool.count(connection), read_backends(connection)
        self._owners = {backend: self._owners[backend] for backend in backends & self._owners.keys()}
        return room

    def _find_ceilings(self, room: Room) -> tuple[float, float]:
        """Return how many connections jobs may reserve: those that their processes have, plus the room."""
        # A connection that no job has reserved, such as that of a task's thread, counts as another client's.
        held = Counter(self._owners.values())
        own = len(held) + min(sum(count > 1 for count in held.values()), self.reserved - len(self._jobs))
        is_starting = time.monotonic() - self._counted_at > MAX_AGE_S
        more, last = room.for_isolated_jobs(processes=self._processes, is_starting=is_starting)
        return own + more, own + last


def _count_connections(run: Run) -> int:
    return 1 if run.definition.extension else CONNECTIONS_PER_PROCESS
