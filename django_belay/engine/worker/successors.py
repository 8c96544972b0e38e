"""Short tasks that were claimed ahead, each of which takes over the slot of a job that finishes in its queue.

A claim costs as much as a short task, and almost as much for one task as for ten. Only an extension's tasks wait
for a slot, because a crash does not use up their retries.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from django_belay.engine.run import Run

#: A task that has no slot after this long is released, so that another worker can run it.
MAX_WAIT_S = 0.1
#: Celery's default ``worker_prefetch_multiplier``.
MAX_PER_SLOT = 4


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
