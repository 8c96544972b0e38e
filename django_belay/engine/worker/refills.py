"""Decide when a slot that becomes free gets a claim at once, even if another claim is in progress."""

from __future__ import annotations

import time
from functools import partial
from queue import SimpleQueue
from statistics import median

from django_belay.engine.worker.slots import Slots
from django_belay.utils import cores

#: The number of claims that can overlap the claim loop's own.
THREADS = 2
SAMPLE_S = 0.1
MIN_CLAIMS_PER_JOB = 3
MAX_CPU_SHARE = 0.6


class Refills:
    """Wakes the threads that claim while the claim loop is busy.

    A claim costs almost as much for one job as for ten, so refills are on only while slots limit the throughput:
    there is a backlog, a job takes as long as ``MIN_CLAIMS_PER_JOB`` claims, and the process uses less than
    ``MAX_CPU_SHARE`` of a core. The claim loop then doesn't wait for more jobs to finish either.
    """

    def __init__(self, slots: Slots, *, threads: int) -> None:
        self._slots = slots
        self.threads = threads
        self.is_on = False
        self._requests: SimpleQueue[bool] = SimpleQueue()
        self._are_slots_scarce = False
        self._start_sample()

    def record_round(self, round_s: float, *, is_backlog: bool) -> None:
        """Turn refills on or off after a claim round."""
        self._rounds_s.append(round_s)
        if (elapsed_s := time.monotonic() - self._since) >= SAMPLE_S:
            job_s = elapsed_s * self._slots.total / max(self._slots.finished - self._finished, 1)
            has_cpu = time.process_time() - self._cpu_s < MAX_CPU_SHARE * elapsed_s
            self._are_slots_scarce = has_cpu and job_s > MIN_CLAIMS_PER_JOB * median(self._rounds_s)
            self._start_sample()
        self.is_on = is_backlog and self._are_slots_scarce and not cores.is_saturated()
        self._slots.on_release = partial(self._requests.put, True) if self.is_on and self.threads else None

    def turn_off(self) -> None:
        self.is_on, self._slots.on_release = False, None

    def wait(self) -> bool:
        """Block until a slot needs a refill, or return false after ``close()``."""
        if not (is_needed := self._requests.get()):
            self.close()  # Wake the next thread too.
        return is_needed

    def close(self) -> None:
        self._requests.put(False)

    def _start_sample(self) -> None:
        self._since, self._cpu_s, self._finished = time.monotonic(), time.process_time(), self._slots.finished
        self._rounds_s: list[float] = []
