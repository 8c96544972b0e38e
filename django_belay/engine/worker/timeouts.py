"""Timeouts: interrupts runs that take too long, and counts those that do not stop."""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections.abc import Callable

from django_belay.engine.run import Run
from django_belay.engine.telemetry import job_facts, worker_log
from django_belay.exceptions import Timeout

RESEND_S = 1.0
IDLE_WAIT_S = 5.0
#: From so many runs on, those that have ended do not stay until their deadlines: each keeps its job's input.
MANY = 100


class Watch:
    """Looks after the deadlines of runs that have one.

    A run past its deadline gets ``Timeout`` every second until the grace is over, for a
    job may swallow one. After the grace it is abandoned: a thread cannot be killed, so the
    attempt is finished without it.

    Attributes:
        on_abandoned: Called with a run that did not stop.
        on_postponed: Called with a run whose deadline has moved, and how long its lease must still be renewed.
    """

    def __init__(self, *, grace_s: float) -> None:
        self._grace_s = grace_s
        self._changed = threading.Condition()
        self._due: list[tuple[float, int, float, Run]] = []
        self._order = itertools.count()
        self._stuck: list[Run] = []
        self._most = MANY
        self.on_abandoned: Callable[[Run], None] = lambda run: None
        self.on_postponed: Callable[[Run, float], None] = lambda run, seconds: None

    def add(self, run: Run, timeout_s: float) -> None:
        """Watch a run that starts now."""
        deadline = time.monotonic() + timeout_s - run.waited_s  # _overdue() adds all waits.
        with self._changed:
            if len(self._due) >= self._most:
                self._due = [entry for entry in self._due if not entry[3].has_ended]
                heapq.heapify(self._due)
                self._most = max(MANY, 2 * len(self._due))
            heapq.heappush(self._due, (deadline, next(self._order), deadline, run))
            if self._due[0][3] is run:
                self._changed.notify()

    def renew_for_s(self, timeout_s: float | None) -> float | None:
        """How long a run's lease may be renewed: its timeout plus the grace (rule 16)."""
        return None if timeout_s is None else timeout_s + self._grace_s

    @property
    def stuck(self) -> int:
        """How many threads run on past timeout and grace."""
        return len(self.stuck_runs())

    def stuck_runs(self) -> list[Run]:
        """Those runs."""
        with self._changed:
            self._stuck = [run for run in self._stuck if not run.has_ended]
            return list(self._stuck)

    def wake(self) -> None:
        with self._changed:
            self._changed.notify()

    def turn(self) -> None:
        """Handle what is due, or wait for it."""
        with self._changed:
            wait_s = self._due[0][0] - time.monotonic() if self._due else IDLE_WAIT_S
            if wait_s > 0:
                self._changed.wait(min(wait_s, IDLE_WAIT_S))
                return
            _, _, deadline, run = heapq.heappop(self._due)
        self._overdue(run, deadline)

    def _overdue(self, run: Run, deadline: float) -> None:
        if run.has_ended:
            return
        now, due = time.monotonic(), deadline + run.waited_s
        over_at = due + self._grace_s
        # Told once at least: there may be no grace, and this thread may have been held up for as long.
        if now > over_at and run.is_interrupted:
            self._give_up(run)
            return
        if now < due:
            again = max(due, now + RESEND_S / 10)
            self.on_postponed(run, over_at - now + RESEND_S)
        else:
            run.interrupt(Timeout)
            again = now + RESEND_S if now > over_at else min(now + RESEND_S, over_at + 0.001)
        with self._changed:
            heapq.heappush(self._due, (again, next(self._order), deadline, run))

    def _give_up(self, run: Run) -> None:
        if not run.abandon():
            return
        with self._changed:
            self._stuck.append(run)
        worker_log.warning(
            "Job %s (%s) did not stop when interrupted; abandoning its thread.",
            run.job.id,
            run.job.kind,
            extra=job_facts(run.job),
        )
        self.on_abandoned(run)
