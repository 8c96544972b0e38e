"""Interrupt jobs that exceed their timeout, and track those that do not stop."""

import heapq
import itertools
import threading
import time
from collections.abc import Callable

from django_belay.engine.interruptible import Interruption
from django_belay.engine.run import CancelStage, Interrupted, Run, RunObserver
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Timeout

RESEND_S = 1.0
IDLE_WAIT_S = 5.0
#: How often to check whether a step that an interruption spares has finished.
SPARED_POLL_S = 0.1
#: At this heap size, finished runs are removed before their deadlines to free their inputs.
MIN_PRUNE_SIZE = 100


class Watchdog(RunObserver):
    """Enforces job timeouts.

    An overdue run is sent ``Timeout`` every second, because the job may catch it. A thread cannot be killed,
    so after the grace period the run is abandoned and its attempt is finished without it. ``Interrupted`` is
    sent in the same way, but only until the job's code has received it.

    Attributes:
        on_abandoned: Called with a run that did not stop.
        on_postponed: Called with a run whose deadline has moved, and the seconds to keep renewing its lease.
    """

    def __init__(self, *, grace_s: float) -> None:
        self._grace_s = grace_s
        self._changed = threading.Condition()
        self._due: list[tuple[float, int, float, Run, Interruption]] = []
        self._order = itertools.count()
        self._stuck: list[Run] = []
        self._prune_size = MIN_PRUNE_SIZE
        self.on_abandoned: Callable[[Run], None] = lambda run: None
        self.on_postponed: Callable[[Run, float], None] = lambda run, seconds: None

    def add(self, run: Run, timeout_s: float, reason: Interruption = Timeout) -> None:
        """Interrupt a run after ``timeout_s``."""
        deadline = time.monotonic() + timeout_s - run.waited_s  # _check_deadline() adds all waits.
        with self._changed:
            if len(self._due) >= self._prune_size:
                self._due = [entry for entry in self._due if not entry[3].has_ended]
                heapq.heapify(self._due)
                self._prune_size = max(MIN_PRUNE_SIZE, 2 * len(self._due))
            heapq.heappush(self._due, (deadline, next(self._order), deadline, run, reason))
            if self._due[0][3] is run:
                self._changed.notify()

    def renew_for_s(self, timeout_s: float | None) -> float | None:
        """Return how long a run's lease may be renewed, which is its timeout plus the grace period."""
        return None if timeout_s is None else timeout_s + self._grace_s

    @property
    def stuck(self) -> int:
        """The number of abandoned runs whose code is still running."""
        return len(self.stuck_runs())

    def stuck_runs(self) -> list[Run]:
        """Return the abandoned runs whose code is still running."""
        with self._changed:
            self._stuck = [run for run in self._stuck if not run.has_ended]
            return list(self._stuck)

    def wake(self) -> None:
        with self._changed:
            self._changed.notify()

    def run_once(self) -> None:
        """Handle the next deadline, or wait for it."""
        with self._changed:
            wait_s = self._due[0][0] - time.monotonic() if self._due else IDLE_WAIT_S
            if wait_s > 0:
                self._changed.wait(min(wait_s, IDLE_WAIT_S))
                return
            _, _, deadline, run, reason = heapq.heappop(self._due)
        self._check_deadline(run, deadline, reason)

    def _check_deadline(self, run: Run, deadline: float, reason: Interruption) -> None:
        if run.has_ended or (reason is Interrupted and run.cancel_stage is CancelStage.CLEANUP):
            return
        if reason is Interrupted and not run.prepare_interrupt():
            self.add(run, SPARED_POLL_S, reason)
            return
        now, due = time.monotonic(), deadline + run.waited_s
        abandon_at = due + self._grace_s
        # Always interrupt before abandoning, even if the grace period is zero or this thread was delayed.
        if now > abandon_at and run.is_interrupted:
            self.abandon(run)
            return
        if now < due:
            next_check = max(due, now + RESEND_S / 10)
            self.on_postponed(run, abandon_at - now + RESEND_S)
        else:
            if reason is not Interrupted or not run.cancel_stage or now > abandon_at:
                run.interrupt(reason)
            next_check = now + RESEND_S if now > abandon_at else min(now + RESEND_S, abandon_at + 0.001)
        with self._changed:
            heapq.heappush(self._due, (next_check, next(self._order), deadline, run, reason))

    def abandon(self, run: Run) -> None:
        """Finish the attempt of a run without its code, which does not stop."""
        if not run.abandon():
            return
        with self._changed:
            self._stuck.append(run)
        worker_log.warning(
            "Job %s (%s) did not stop when interrupted; abandoning its thread.",
            run.job.id,
            run.job.kind,
            extra=job_log_fields(run.job),
        )
        self.on_abandoned(run)
