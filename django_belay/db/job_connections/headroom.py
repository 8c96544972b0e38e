"""Measures how many connections the server has room for in the processes of isolated jobs. ``budget`` admits them.

Suppose that the server allows 20 connections and has 15, four of which belong to this worker's task processes.
There is room for one more, so five tasks may run, whether those four processes are now busy or idle.
"""

import math
import threading
import time
from collections import Counter

from django_belay.db.job_connections.budget import IDLE_S
from django_belay.db.job_connections.pool import Lend, Pool
from django_belay.db.job_connections.postgres import is_server_full
from django_belay.db.job_connections.reports import Reports
from django_belay.db.job_connections.room import MINIMUM, Room
from django_belay.storage.postgres.capacity import read_backends
from django_belay.storage.postgres.connect import is_pooled

#: How often to count while jobs wait, while they overlap, and while they run one at a time.
WAITING_INTERVAL_S, BUSY_INTERVAL_S, QUIET_INTERVAL_S = 1.0, 3.0, 30.0
#: How long a job waits for a new count if the last one is outdated. This is less than the executor's ``ROOM_S``, or a
#: slow count would release jobs on a server that has room.
COUNT_WAIT_S = 0.8


class Headroom:
    """Counts in a thread, on the connection that ``lend`` provides. Its caller must hold the budget's lock.

    A job *is alone* if its queue has no other isolated job. It leaves only the server's last connections free.

    Attributes:
        is_at_high_water: Whether the server is short of connections. Otherwise, a job that has no room may only
            be leaving it to other workers.
    """

    def __init__(
        self, pool: Pool, reports: Reports, lend: Lend, *, processes: int, is_first_process: bool
    ) -> None:
        self.is_first_process = is_first_process
        self.is_at_high_water = False
        self._pool = pool
        self._budget = pool.budget
        self._lend = lend
        self._reports = reports
        self._processes = processes
        self._ceilings = (math.inf, math.inf)  # The second is for a job that is alone.
        self._counted_at = -math.inf
        self._counting_since: float | None = None
        self._owners: dict[int, int] = {}  # Job processes, by server process.

    def applies(self) -> bool:
        return self._pool.is_direct is not False and not self._budget.is_configured

    def count_jobs(self, count: int, *, is_alone: bool) -> float:
        """Return how many more jobs of a queue have room, if each needs ``count`` connections."""
        if not self.applies():
            return math.inf
        self._count_if_due(WAITING_INTERVAL_S)
        return max((self._ceilings[0] - self._budget.reserved) / count, self._fits(count, is_alone))

    def has_room(self, count: int, *, is_alone: bool) -> bool:
        """Return whether a job may start now. It may not while an outdated count is being renewed."""
        fits = self._fits(count, is_alone)
        self._count_if_due(BUSY_INTERVAL_S if fits else WAITING_INTERVAL_S)
        since = self._counting_since
        if since is not None and self._is_outdated() and time.monotonic() - since < COUNT_WAIT_S:
            return False
        return self._fits(count, is_alone)  # The count may have just finished.

    def read_reports(self) -> None:
        """Keep the reports from filling their pipe while no job needs a count."""
        self._count_if_due(QUIET_INTERVAL_S)

    def _fits(self, count: int, is_alone: bool) -> bool:
        return self._budget.reserved + count <= (max(self._ceilings) if is_alone else self._ceilings[0])

    def _is_outdated(self) -> bool:
        """Return whether the idle connections of the last count have closed since."""
        return time.monotonic() - self._counted_at > IDLE_S

    def _count_if_due(self, interval_s: float) -> None:
        if self._counting_since is None and time.monotonic() - self._counted_at > interval_s:
            self._counting_since = time.monotonic()
            try:
                threading.Thread(target=self._update, name="belay-count", daemon=True).start()
            except RuntimeError:  # No thread is available. The next job tries again.
                self._counting_since = None

    def _update(self) -> None:
        try:
            room = self._count()
            self._ceilings, self.is_at_high_water = self._find_ceilings(room), room.below_high_water < MINIMUM
        except Exception as error:  # A job that needs the database reports the error itself.
            self.is_at_high_water = is_server_full(error)
            self._ceilings = (0, 0) if self.is_at_high_water else (math.inf, math.inf)
        self._counted_at, self._counting_since = time.monotonic(), None
        self._budget.note_count()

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
        second_connections = self._budget.reserved - len(self._budget.holders)
        own = len(held) + min(sum(count > 1 for count in held.values()), second_connections)
        more, last = room.for_isolated_jobs(processes=self._processes, is_starting=self._is_outdated())
        return own + more, own + last
