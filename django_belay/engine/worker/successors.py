"""Short tasks that were claimed ahead, each of which takes over the slot of a job that finishes in its queue.

A claim costs as much as a short task, and almost as much for one task as for ten. Only an extension's tasks wait
for a slot, because a crash does not use up their retries.
"""

from __future__ import annotations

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
    """The waiting runs of each queue, in order. ``on_empty`` is called when a queue's last one starts."""

    def __init__(self, on_empty: Callable[[], None]) -> None:
        self._on_empty = on_empty
        self._lock = threading.Lock()
        self._runs: dict[str, deque[Run]] = {}
        self._deadlines: dict[str, float] = {}
        self._is_closed = False

    def list_queues(self) -> list[str]:
        return list(self._runs)

    def add(self, queue: str, runs: Sequence[Run]) -> None:
        with self._lock:
            self._runs.setdefault(queue, deque()).extend(runs)
            self._deadlines[queue] = time.monotonic() + MAX_WAIT_S

    def start_next(self, queue: str, start: Callable[[Run], None]) -> bool:
        """Pass a queue's first run to ``start``, and return whether it had one. Any thread may call this."""
        if queue not in self._runs:  # Other jobs do not contend for the lock.
            return False
        with self._lock:
            if queue not in self._runs or self._is_overdue(queue):
                return False
            start(self._runs[queue].popleft())
            if not self._runs[queue]:
                del self._runs[queue], self._deadlines[queue]
                self._on_empty()
            return True

    def pop_overdue(self) -> list[Run]:
        runs: list[Run] = []
        with self._lock:
            for queue in filter(self._is_overdue, list(self._runs)):
                runs += self._runs.pop(queue)
                del self._deadlines[queue]
        return runs

    def seconds_until_due(self) -> float | None:
        with self._lock:
            return max(min(self._deadlines.values()) - time.monotonic(), 0.0) if self._deadlines else None

    def close(self) -> None:
        """Make all runs overdue from now on, because the process is stopping."""
        self._is_closed = True

    def _is_overdue(self, queue: str) -> bool:
        return self._is_closed or time.monotonic() >= self._deadlines[queue]


class ClaimAhead:
    """Decides how many successors to claim, and releases those that get no slot. Only the claim loop may use it.

    Attributes:
        counts: How many to claim for each queue once its successors have started.
    """

    def __init__(self, services: Services, successors: Successors, slots: Slots, acks: AckWriter) -> None:
        self._services = services
        self._successors = successors
        self._slots = slots
        self._acks = acks
        self.counts: dict[str, int] = {}
        self._paused_until = 0.0

    def plan(
        self,
        queues: Iterable[str],
        jobs: Sequence[Job],
        durations_s: Mapping[str, float],
        *,
        is_backlog: bool,
    ) -> None:
        """Set the counts after a round. Claiming ahead needs a backlog of short tasks alone."""
        if not durations_s or not is_backlog or time.monotonic() < self._paused_until:
            self.counts = {}
            return
        longest_s = max(durations_s.get(job.kind, math.inf) for job in jobs)
        for queue in queues:
            if count := count_ahead(self._slots.running.get(queue, 0), longest_s):
                self.counts[queue] = count

    def list_due(self) -> list[str]:
        """Return the queues that claim ahead and have run out of successors."""
        return [queue for queue in self.counts if queue not in self._successors.list_queues()]

    def take_due(self) -> dict[str, int]:
        return {queue: self.counts.pop(queue) for queue in self.list_due()}

    def keep(self, queue: str, runs: Sequence[Run]) -> None:
        """Keep runs that have no slot if they are all tasks, and otherwise release them."""
        if not all(run.definition.extension for run in runs):
            self._release(runs, RELEASE_TIMEOUT_S)
        elif runs:
            self._successors.add(queue, runs)

    def release_overdue(self, *, timeout_s: float = RELEASE_TIMEOUT_S) -> None:
        """Release the tasks that got no slot in time."""
        if runs := self._successors.pop_overdue():
            self._release(runs, timeout_s)

    def _release(self, runs: Sequence[Run], timeout_s: float) -> None:
        """Return jobs to their places in the queue. Wait for that, because a claim would skip them meanwhile."""
        self._acks.put_and_wait([build_release(run, self._services) for run in runs], timeout_s)
        self.counts = {}
        self._paused_until = time.monotonic() + AHEAD_PAUSE_S
