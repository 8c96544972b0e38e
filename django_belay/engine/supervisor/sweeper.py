"""Reclaim expired leases, repair missed wake-ups and prune old data (§6, §8.4, §8.7).

Every operation is idempotent, so any number of sweepers may run. A process that keeps sweeping calls
``reclaimer.run_once()`` and ``maintain()`` in separate threads, because one slow statement would delay both.

Overdue jobs and cleanups can come in any number. They take turns with the other tasks, and ``catch_up()`` repeats
these turns without a pause until none is left. A worker can stop between any two turns.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import cast

from django_belay.engine.endings.on_failure import enqueue_deferred
from django_belay.engine.services import Services
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.engine.supervisor.clock_check import ClockCheck
from django_belay.engine.supervisor.overdue import OverdueScanner
from django_belay.engine.supervisor.pruner import Pruner
from django_belay.engine.supervisor.reclaimer import Reclaimer
from django_belay.engine.supervisor.replaced import announce_replaced
from django_belay.engine.supervisor.tasks import run_tasks
from django_belay.engine.telemetry import sweeper_log
from django_belay.storage.base import SharedSweeps, Storage

#: Limits ``finish()``, because a row that cannot be repaired may count as a change in every pass.
MAX_FINAL_PASSES = 50
PRUNE_INTERVAL_S = 60.0
#: How long a task with a backlog works before the other tasks run again.
TURN_S = 0.25
#: Warn about transactions that have been open for longer than this.
OLD_TRANSACTION_S = 600.0


class Sweeper:
    """Performs periodic maintenance on the storage backend.

    Its methods raise ``Unavailable`` if storage is unavailable. The changes made so far are kept.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._storage = services.storage
        self._options = services.options
        self._clock_check = ClockCheck(services)
        self.reclaimer = Reclaimer(services, self._clock_check)
        self.pruner = Pruner(services)
        self._overdue = OverdueScanner(services)
        self._is_behind = False  # Whether a task had work left at the end of its turn.
        self._is_standby = False  # Whether another sweeper did the last shared sweep.
        self._prune_at = 0.0
        self._slow_until = -math.inf  # When the last slow sweep ended.
        self._warned_pid: object = None

    @property
    def clock_skew_s(self) -> float:
        """How far this node's clock is ahead of the storage backend's, or zero if they agree well enough."""
        return self._clock_check.skew_s

    def run_once(self, *, complete: bool = False) -> int:
        """Reclaim and then maintain, and return the number of changed rows."""
        return self.reclaimer.run_once() + self.maintain(complete=complete)

    def maintain(self, *, complete: bool = False) -> int:
        """Repair and prune, unless this node's clock is skewed, and return the number of changed rows.

        Args:
            complete: Examine every waiting job, instead of taking a turn in the periodic sweeps.
        """
        if self._is_waiting_for_reclaimer() or (now := self._clock_check.read()) is None:
            return 0
        tasks: dict[str, Callable[[], int]] = {"repair missed wake-ups": partial(self._repair, now, complete)}
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_INTERVAL_S
            tasks |= {
                "enqueue on_failure jobs": partial(enqueue_deferred, self._services),
                "prune old data": partial(self._begin_pruning, now),
                "check for old transactions": self._check_transactions,
            }
        with self._timed():
            changed = run_tasks(tasks, must_finish=complete)
            self._services.rollups.flush()
        return changed

    def catch_up(self) -> bool:
        """Continue the work that a sweep began. Call this between sweeps until it returns false."""
        if self._is_waiting_for_reclaimer():
            return False
        if self._is_behind:
            if (now := self._clock_check.read()) is None:
                return False
            with self._timed():
                self._repair(now, complete=False)
        return bool(self.prune_more()) or self._is_behind

    def prune_more(self) -> int:
        """Continue the pruning that a sweep began, and return the number of deleted rows."""
        if self._is_waiting_for_reclaimer():
            return 0
        with self._timed():
            return self.pruner.prune()

    def finish(self) -> None:
        """Make runnable all the jobs that later sweeps would, unless this node's clock is skewed."""
        for _ in range(MAX_FINAL_PASSES):
            changed = self.reclaimer.run_once()
            if (now := self._clock_check.read()) is None:
                return
            changed += self._repair(now, complete=True)
            deferred = {"enqueue on_failure jobs": partial(enqueue_deferred, self._services)}
            if not changed + run_tasks(deferred, must_finish=True):
                return

    def reconcile(self, *, complete: bool = True) -> int:
        """Reclaim and repair without checking the clock, and return the number of changed rows."""
        now = self._services.clock.now()
        return self.reclaimer.reclaim(now) + self._repair(now, complete)

    @contextmanager
    def _timed(self) -> Iterator[None]:
        started = time.monotonic()
        try:
            yield
        finally:
            if time.monotonic() - started > self._options.renew_interval_s:
                self._slow_until = time.monotonic()

    def _is_waiting_for_reclaimer(self) -> bool:
        """Return whether the reclaimer has yet to run after a slow sweep, which may have held the only connection."""
        return self.reclaimer.tried_at < self._slow_until

    def _repair(self, now: datetime, complete: bool) -> int:
        if complete or not self._storage.capabilities.shared_sweeps:
            return self._run_repairs(self._storage, now, complete)
        with cast(SharedSweeps, self._storage).share_sweep(now=now) as view:
            self._is_standby = view is None
            return 0 if view is None else self._run_repairs(view, now, complete)

    def _run_repairs(self, storage: Storage, now: datetime, complete: bool) -> int:
        cleanups = CleanupScanner(storage, self._options.max_attempts)
        turn_s = math.inf if complete else TURN_S
        repairs: dict[str, Callable[[], int]] = {
            "reconcile parent jobs": lambda: storage.resettle_parents(now=now),
            "reconcile signal waits": lambda: storage.resettle_signals(now=now),
            "reconcile messages": lambda: storage.resettle_messages(now=now),
            "reconcile workflows": lambda: storage.resettle_workflows(now=now),
            "cancel overdue jobs": lambda: self._overdue.scan(now, turn_s),
            "enqueue cleanup jobs": lambda: cleanups.scan(now, turn_s),
            "release debounced and serial jobs": lambda: storage.resettle_lines(now=now),
            "report replaced jobs": lambda: announce_replaced(self._services, self._storage),
        }
        changed = run_tasks(repairs, must_finish=complete)
        self._is_behind = self._overdue.is_behind or cleanups.is_behind
        return changed

    def _begin_pruning(self, now: datetime) -> int:
        self.pruner.begin(now, is_standby=self._is_standby)
        return self.pruner.prune()

    def _check_transactions(self) -> int:
        """Warn once about each long-running transaction, which blocks vacuum and slows claims."""
        stats = self._storage.stats()
        age_s, pid = stats.get("transaction_s"), stats.get("transaction_pid")
        is_old = isinstance(age_s, float) and age_s > OLD_TRANSACTION_S
        if is_old and pid != self._warned_pid:
            sweeper_log.warning(
                "A transaction from %s (PostgreSQL pid %s) has been open for %.0f s. Until it ends, vacuum "
                "cannot remove dead rows and claiming jobs gets slower.",
                stats.get("transaction_application") or "an unnamed client",
                pid,
                age_s,
            )
        self._warned_pid = pid if is_old else None
        return 0
