"""Reclaim expired leases, repair missed wake-ups and prune old data (§6, §8.4, §8.7).

Every operation is idempotent and bounded, so any number of sweepers may run.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import cast

from django_belay.contract.job import Job
from django_belay.contract.outcome import Failed, Retried
from django_belay.engine.execution.on_failure import build_reclaim_follow_ups, defer_failure, enqueue_deferred
from django_belay.engine.hooks import StoredOutcome, call_hook
from django_belay.engine.outcomes import default_delay
from django_belay.engine.services import Services
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.engine.supervisor.pruner import Pruner
from django_belay.engine.telemetry import job_log_fields, sweeper_log
from django_belay.exceptions import Unavailable
from django_belay.storage.base import Applied, Reclaimed, SharedSweeps, Storage

RECLAIM_BATCH = 200
MAX_RECLAIM_BATCHES = 20
#: Limits ``finish()``, because a row that cannot be repaired may count as a change in every pass.
MAX_FINAL_PASSES = 50
PRUNE_INTERVAL_S = 60.0
SKEW_WARNING_INTERVAL_S = 60.0
#: Warn about transactions that have been open for longer than this.
OLD_TRANSACTION_S = 600.0


class Sweeper:
    """Performs periodic maintenance on the storage backend."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._storage = services.storage
        self._clock = services.clock
        self._options = services.options
        self.pruner = Pruner(services)
        self._is_standby = False  # Whether another sweeper did the last shared sweep.
        self._prune_at = 0.0
        self._warn_at = 0.0  # Zero while the clock is not skewed.
        self._had_outage = False
        self._reclaim_at = 0.0
        self._sweep_at = 0.0
        self._swept_at: tuple[datetime, float] | None = None
        self._is_late = False
        self._warned_pid: object = None

    def run_once(self, *, complete: bool = False) -> int:
        """Sweep once, unless this node's clock is skewed, and return the number of changed rows.

        Args:
            complete: Examine every waiting job, instead of taking a turn in the periodic sweeps.

        Raises:
            Unavailable: Storage is unavailable. The changes made so far are kept.
        """
        try:
            now = self._read_checked_time()
            return 0 if now is None or time.monotonic() < self._sweep_at else self._sweep(now, complete)
        except Unavailable:
            self.record_outage()
            raise

    def prune_more(self) -> int:
        """Continue the pruning that a sweep began, and return the number of deleted rows.

        Call this between sweeps until it returns zero.

        Raises:
            Unavailable: Storage is unavailable.
        """
        if (started := time.monotonic()) < self._sweep_at:
            return 0
        try:
            count = self.pruner.prune()
        except Unavailable:
            self.record_outage()
            raise
        self._check_for_stall(started)
        return count

    def finish(self) -> None:
        """Make runnable all the jobs that later sweeps would, unless this node's clock is skewed.

        Raises:
            Unavailable: Storage is unavailable. The changes made so far are kept.
        """
        try:
            for _ in range(MAX_FINAL_PASSES):
                if (now := self._read_checked_time()) is None:
                    return
                changed = self.reconcile(now)
                changed += self._try("enqueue on_failure jobs", partial(enqueue_deferred, self._services))
                if not changed:
                    return
        except Unavailable:
            self.record_outage()
            raise

    def record_outage(self) -> None:
        """Record an outage, so that workers get time to renew their leases before the next reclaim."""
        self._had_outage = True

    def _sweep(self, now: datetime, complete: bool) -> int:
        """Reclaim and prune as of ``now``, because the clock may jump after it has been checked."""
        started = time.monotonic()
        changed = self.reconcile(now, complete=complete)
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_INTERVAL_S
            changed += self._try("enqueue on_failure jobs", partial(enqueue_deferred, self._services))
            self.pruner.begin(now, is_standby=self._is_standby)
            changed += self.pruner.prune()
            self._try("check for old transactions", self._check_transactions)
        self._services.rollups.flush()
        self._check_for_stall(started)
        return changed

    def _check_for_stall(self, started: float) -> None:
        if time.monotonic() - started > self._options.renew_interval_s:
            # A full pooler stalls renewals too. Skip whole sweeps, so that a slow sweeper still reclaims.
            self._leave_time_to_renew()
            self._sweep_at = self._reclaim_at

    def reconcile(self, now: datetime | None = None, *, complete: bool = True) -> int:
        """Reclaim expired leases, repair missed wake-ups and start cleanups. Return the changed row count."""
        now = now or self._clock.now()
        changed = self._try("reclaim expired leases", lambda: self._reclaim(now))
        if complete or not self._storage.capabilities.shared_sweeps:
            return changed + self._repair(self._storage, now)
        return changed + self._try("repair missed wake-ups", lambda: self._repair_in_turn(now))

    def _repair_in_turn(self, now: datetime) -> int:
        with cast(SharedSweeps, self._storage).share_sweep(now=now) as view:
            self._is_standby = view is None
            return 0 if view is None else self._repair(view, now)

    def _repair(self, storage: Storage, now: datetime) -> int:
        cleanups = CleanupScanner(storage, self._options.max_attempts)
        changed = self._try("reconcile parent jobs", lambda: storage.resettle_parents(now=now))
        changed += self._try("reconcile signal waits", lambda: storage.resettle_signals(now=now))
        changed += self._try("reconcile messages", lambda: storage.resettle_messages(now=now))
        changed += self._try("reconcile workflows", lambda: storage.resettle_workflows(now=now))
        changed += self._try("enqueue cleanup jobs", lambda: cleanups.scan(now))
        changed += self._try("release debounced and serial jobs", lambda: storage.resettle_lines(now=now))
        return changed

    def _try(self, name: str, operation: Callable[[], int]) -> int:
        """Run one maintenance task, logging errors other than outages so that the other tasks still run."""
        try:
            return operation()
        except Unavailable:
            raise
        except Exception:
            sweeper_log.exception("The sweeper could not %s; continuing with its other tasks.", name)
            return 0

    def _read_checked_time(self) -> datetime | None:
        """Return this node's time, or ``None`` if it differs too much from the storage backend's."""
        before, storage_time, after = self._clock.now(), self._storage.read_clock(), self._clock.now()
        # Do not count the query's round-trip time as skew.
        now = min(max(storage_time, before), after)
        is_slow = (after - before).total_seconds() > self._options.renew_interval_s
        if self._has_missed_time(now) or is_slow or self._had_outage:
            self._leave_time_to_renew()
        self._had_outage = False
        if abs(now - storage_time) <= self._options.lease_ttl / 3:
            if self._warn_at:
                sweeper_log.warning("This node's clock is synchronized again; resumed sweeping.")
            self._warn_at = 0.0
            return now
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + SKEW_WARNING_INTERVAL_S
            sweeper_log.warning(
                "This node's clock differs from the storage backend's by %.1f s, more than a third of the "
                "lease duration. Sweeping is paused on this node. Synchronize its clock with NTP.",
                (now - storage_time).total_seconds(),
            )
        return None

    def _leave_time_to_renew(self) -> None:
        """Postpone reclaiming, so that live workers can renew leases that expired during an outage."""
        self._reclaim_at = time.monotonic() + self._options.lease_ttl.total_seconds() / 2

    def _has_missed_time(self, now: datetime) -> bool:
        """Return whether the clock has jumped or the process was suspended since the previous sweep.

        The storage backend's clock shows neither if it is on the same host, as a journal's always is.
        """
        previous, self._swept_at = self._swept_at, (now, time.monotonic())
        if previous is None:
            return False
        unrenewed_s = (now - previous[0]).total_seconds() - self._options.renew_interval_s
        was_late, self._is_late = self._is_late, unrenewed_s > self._options.sweep_interval_s
        has_jumped = unrenewed_s > time.monotonic() - previous[1]
        # A sweeper that is late every time is merely slow, and must still reclaim.
        return has_jumped or (self._is_late and not was_late)

    def _reclaim(self, now: datetime) -> int:
        changed = 0
        for _ in range(MAX_RECLAIM_BATCHES):
            started = time.monotonic()
            if started < self._reclaim_at:
                break
            batch = self._storage.reclaim_expired(
                now=now,
                backoff=default_delay,
                follow_ups=partial(build_reclaim_follow_ups, self._services),
                limit=RECLAIM_BATCH,
            )
            if time.monotonic() - started > self._options.renew_interval_s:
                self._leave_time_to_renew()  # A stalled network also blocks renewals, without any error.
            self._report(batch)
            changed += len(batch)
            if len(batch) < RECLAIM_BATCH:
                break
        return changed

    def _report(self, batch: Sequence[Reclaimed]) -> None:
        hooks = self._services.hooks
        # Record every failure before any signal receiver runs.
        rows = [(reclaimed, self._record(reclaimed)) for reclaimed in batch]
        wanted = [(item, job) for item, job in rows if job is not None and self._wants_outcome(item)]
        for reclaimed, job in wanted:
            error = {"error": "lease_expired"}
            outcome = (
                Retried(ready_at=job.ready_at or self._clock.now(), error=error)
                if reclaimed.state == "ready"
                else Failed(error=error)
            )
            call_hook(hooks.job_finished, job, StoredOutcome(outcome, Applied(job.id, reclaimed.state)), 0.0)
        if wanted:
            call_hook(hooks.thread_ended)  # Close the connections that receivers opened.

    def _wants_outcome(self, reclaimed: Reclaimed) -> bool:
        """Return whether a signal receiver or, after a cancellation, the job's extension needs its outcome."""
        definition = self._services.registry.find(reclaimed.kind) if reclaimed.state == "cancelled" else None
        return self._services.hooks.wants_outcome(reclaimed.kind) or bool(definition and definition.extension)

    def _record(self, reclaimed: Reclaimed) -> Job | None:
        """Log a reclaim and defer its ``on_failure``. Return the job's row if it had to be read."""
        job, has_failed = None, reclaimed.state == "failed"
        rollups = self._services.rollups
        try:
            if has_failed or rollups.is_enabled or self._wants_outcome(reclaimed):
                job = self._storage.get_job(reclaimed.job_id)
                if reclaimed.state != "cancelled":
                    rollups.count_failure(job, is_final=has_failed)
                if has_failed:
                    defer_failure(self._services, job)
        except Exception as error:
            sweeper_log.warning("Could not send signals for reclaimed job %s: %s", reclaimed.job_id, error)
        sweeper_log.log(
            logging.ERROR if has_failed else logging.WARNING,
            "Reclaimed job %s (%s) because the lease held by %s expired; its state is now %s.%s",
            reclaimed.job_id,
            reclaimed.kind,
            reclaimed.leased_by or "an unknown worker",
            reclaimed.state,
            " It will run again after its backoff." if reclaimed.state == "ready" else "",
            extra=job_log_fields(job)
            if job
            else {"belay_job_id": reclaimed.job_id, "belay_kind": reclaimed.kind},
        )
        return job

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
