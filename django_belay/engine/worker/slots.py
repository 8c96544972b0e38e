"""Count the jobs that are running in a worker process."""

from __future__ import annotations

import threading
from collections import deque


class Slots:
    """The number of occupied slots per queue.

    Any thread may call ``release()`` and ``poke()``. Only the claim loop updates the counts, so that short
    jobs do not contend for a lock.
    """

    def __init__(self) -> None:
        self.running: dict[str, int] = {}
        self.total = 0
        self.finished = 0
        self._released: deque[str] = deque()
        self._wake = threading.Event()
        self._wake_after = 0

    def take(self, queue: str) -> None:
        self.running[queue] = self.running.get(queue, 0) + 1
        self.total += 1

    def release(self, queue: str) -> None:
        """Report that a job from this queue has finished."""
        self._released.append(queue)
        if 0 < self._wake_after <= len(self._released):
            self._wake.set()

    def apply_releases(self) -> set[str]:
        """Subtract the released slots from the counts, and return the affected queues."""
        queues = set()
        while self._released:
            queue = self._released.popleft()
            self.running[queue] -= 1
            self.total -= 1
            self.finished += 1
            queues.add(queue)
        return queues

    def wait(self, timeout_s: float, *, completions: int) -> bool:
        """Wait for ``poke()`` or, if nonzero, for ``completions`` jobs to finish. Return false on timeout."""
        self._wake_after = completions
        if 0 < completions <= len(self._released):
            self._wake.set()
        woken = self._wake.wait(timeout_s)
        self._wake_after = 0
        if woken:  # Keep a wake-up that arrives just after the timeout for the next wait.
            self._wake.clear()
        return woken

    def poke(self) -> None:
        """Wake the claim loop."""
        self._wake.set()
