"""Short tasks that were claimed ahead, each of which takes over the slot of a job that finishes in its queue.

A claim costs as much as a short task, and almost as much for one task as for ten. Only an extension's tasks wait
for a slot, because a crash does not use up their retries.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence

from django_belay.contract.job import Job
from django_belay.engine.endings.acks import build_release
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.worker.acks import AckWriter
from django_belay.engine.worker.slots import Slots

#: A task that has no slot after this long is released, so that another worker can run it.
MAX_WAIT_S = 0.1
#: Celery's default ``worker_prefetch_multiplier``.
MAX_PER_SLOT = 4
#: Do not claim ahead for this long after jobs that were claimed ahead had to be released.
AHEAD_PAUSE_S = 0.25
#: The longest that the next claim waits for the release of jobs that were claimed ahead.
RELEASE_TIMEOUT_S = 5.0


def count_ahead(running: int, duration_s: float) -> int:
    """Return how many tasks of this duration ``running`` slots will start in half of ``MAX_WAIT_S``."""
    if duration_s >= MAX_WAIT_S:
        return 0
    return int(running * min(MAX_WAIT_S / 2 / duration_s, MAX_PER_SLOT))


class Successors:
    """The waiting runs of each queue, in order. Only ``start_next()`` and ``close()`` are for other threads.

    Attributes:
        room: How many tasks each queue's next claim may take beyond its free slots.
    """

    def __init__(self, services: Services, slots: Slots, acks: AckWriter) -> None:
        self._services = services
        self._slots = slots
        self._acks = acks
        self.room: dict[str, int] = {}
        self._lock = threading.Lock()
        self._runs: dict[str, deque[Run]] = {}
        self._deadlines: dict[str, float] = {}
        self._paused_until = 0.0
        self._is_closed = False

    def plan(
        self,
        queues: Iterable[str],
        jobs: Sequence[Job],
        durations_s: Mapping[str, float],
        *,
        is_backlog: bool,
    ) -> None:
        """Set the room after a round. Claiming ahead needs a backlog of short tasks alone."""
        if not durations_s or not is_backlog or time.monotonic() < self._paused_until:
            self.room = {}
            return
        longest_s = max(durations_s.get(job.kind, math.inf) for job in jobs)
        for queue in queues:
            if count := count_ahead(self._slots.running.get(queue, 0), longest_s):
                self.room[queue] = count

    def list_queues(self) -> list[str]:
        """Return the queues that have waiting runs."""
        return list(self._runs)

    def list_due(self) -> list[str]:
        """Return the queues that have room, and whose runs have all started."""
        return [queue for queue in self.room if queue not in self._runs]

    def take_due(self) -> dict[str, int]:
        return {queue: self.room.pop(queue) for queue in self.list_due()}

    def add(self, queue: str, runs: Sequence[Run]) -> None:
        """Keep runs that have no slot if they are all tasks, and otherwise release them."""
        if not all(run.definition.extension for run in runs):
            self._release(runs, RELEASE_TIMEOUT_S)
        elif runs:
            with self._lock:
                self._runs.setdefault(queue, deque()).extend(runs)
                self._deadlines[queue] = time.monotonic() + MAX_WAIT_S

    def start_next(self, queue: str, start: Callable[[Run], None]) -> bool:
        """Pass a queue's first run to ``start``, and return whether it had one."""
        if queue not in self._runs:  # Other jobs do not contend for the lock.
            return False
        with self._lock:
            if queue not in self._runs or self._is_overdue(queue):
                return False
            start(self._runs[queue].popleft())
            if not self._runs[queue]:
                del self._runs[queue], self._deadlines[queue]
                self._slots.poke()
            return True

    def release_overdue(self, *, timeout_s: float = RELEASE_TIMEOUT_S) -> None:
        """Release the tasks that got no slot in time."""
        runs: list[Run] = []
        with self._lock:
            for queue in filter(self._is_overdue, list(self._runs)):
                runs += self._runs.pop(queue)
                del self._deadlines[queue]
        if runs:
            self._release(runs, timeout_s)

    def seconds_until_due(self) -> float | None:
        with self._lock:
            return max(min(self._deadlines.values()) - time.monotonic(), 0.0) if self._deadlines else None

    def close(self) -> None:
        """Make all runs overdue from now on, because the process is stopping."""
        self._is_closed = True

    def _is_overdue(self, queue: str) -> bool:
        return self._is_closed or time.monotonic() >= self._deadlines[queue]

    def _release(self, runs: Sequence[Run], timeout_s: float) -> None:
        """Return jobs to their places in the queue. Wait for that, because a claim would skip them meanwhile."""
        self._acks.put_and_wait([build_release(run, self._services) for run in runs], timeout_s)
        self.room = {}
        self._paused_until = time.monotonic() + AHEAD_PAUSE_S
