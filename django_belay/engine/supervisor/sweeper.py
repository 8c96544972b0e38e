"""Reclaim expired leases, repair missed wake-ups and prune old data (§6, §8.4, §8.7).

Every operation is idempotent and bounded, so any number of sweepers may run.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import partial

from django_belay.contract.job import Job
from django_belay.contract.outcome import Failed, Retried
from django_belay.engine.clock import Clock
from django_belay.engine.execution.deferred_failures import defer_failure, enqueue_deferred
from django_belay.engine.execution.on_failure import build_follow_ups
from django_belay.engine.execution.outcomes import default_delay
from django_belay.engine.options import WorkerOptions
from django_belay.engine.services import Services
from django_belay.engine.telemetry import StoredOutcome, call_hook, job_log_fields, sweeper_log
from django_belay.exceptions import Unavailable
from django_belay.storage.base import Applied, Reclaimed, Storage

RECLAIM_BATCH = 200
MAX_RECLAIM_BATCHES = 20
PRUNE_BATCH = 500
#: How long one sweep may prune a table. A limit on rows would fall behind fast workers.
MAX_PRUNE_S = 2.5
PRUNE_INTERVAL_S = 60.0
CLOCK_INTERVAL_S = 60.0
RATE_TTL = timedelta(days=1)
NODE_TTL = timedelta(hours=1)
#: Warn about transactions that have been open for longer than this.
OLD_TRANSACTION_S = 600.0


class Sweeper:
    """Performs periodic maintenance on the storage backend."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._storage: Storage = services.storage
        self._clock: Clock = services.clock
        self._options: WorkerOptions = services.options
        self._prune_at = 0.0
        self._check_clock_at = 0.0
        self._is_skewed = False
        self._had_outage = False
        self._reclaim_at = 0.0
        self._swept_at: datetime | None = None
        self._is_late = False
        self._warned_pid: object = None

    def run_once(self) -> int:
        """Sweep once, unless this node's clock is skewed, and return the number of changed rows.

        Raises:
            Unavailable: Storage is unavailable. The changes made so far are kept.
        """
        was_late, self._is_late = self._is_late, self._is_overdue()
        # A sweeper that is late every time is merely slow, and must still reclaim.
        if self._is_late and not was_late:
            self._leave_time_to_renew()
        try:
            return self._sweep()
        except Unavailable:
            self.record_outage()
            raise
        finally:
            self._swept_at = self._clock.now()

    def record_outage(self) -> None:
        """Record an outage, so that workers get time to renew their leases before the next reclaim."""
        self._had_outage = True

    def _sweep(self) -> int:
        if self._had_outage:
            self._storage.read_clock()  # Raises Unavailable if the outage continues.
            self._had_outage = False
            self._leave_time_to_renew()
        if self._check_skew():
            return 0
        changed = self.reconcile()
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_INTERVAL_S
            changed += self._try("enqueue on_failure jobs", partial(enqueue_deferred, self._services))
            changed += self._prune()
            self._try("check for old transactions", self._check_transactions)
        self._services.rollups.flush()
        return changed

    def reconcile(self) -> int:
        """Reclaim expired leases and repair missed wake-ups. Return the number of changed rows."""
        storage, now = self._storage, self._clock.now
        changed = self._try("reclaim expired leases", self._reclaim)
        changed += self._try("reconcile parent jobs", lambda: storage.resettle_parents(now=now()))
        changed += self._try("reconcile signal waits", lambda: storage.resettle_signals(now=now()))
        changed += self._try("reconcile workflows", lambda: storage.resettle_workflows(now=now()))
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

    def _check_skew(self) -> bool:
        if time.monotonic() < self._check_clock_at:
            return self._is_skewed
        before, storage_time, after = self._clock.now(), self._storage.read_clock(), self._clock.now()
        if (after - before).total_seconds() > self._options.renew_interval_s:
            self._leave_time_to_renew()
        # Do not count the query's round-trip time as skew.
        skew = min(max(storage_time, before), after) - storage_time
        was_skewed, self._is_skewed = self._is_skewed, abs(skew) > self._options.lease_ttl / 3
        self._check_clock_at = time.monotonic() + CLOCK_INTERVAL_S
        if self._is_skewed:
            sweeper_log.warning(
                "This node's clock differs from the storage backend's by %.1f s, more than a third of the "
                "lease duration. Sweeping is paused on this node. Synchronize its clock with NTP.",
                skew.total_seconds(),
            )
        elif was_skewed:
            sweeper_log.warning("This node's clock is synchronized again; resumed sweeping.")
        return self._is_skewed

    def _leave_time_to_renew(self) -> None:
        """Postpone reclaiming, so that live workers can renew leases that expired during an outage."""
        self._reclaim_at = time.monotonic() + self._options.lease_ttl.total_seconds() / 2

    def _is_overdue(self) -> bool:
        """Return whether this sweep is so late that the process was probably suspended.

        If this process is the journal owner, no worker could renew its leases during that time.
        """
        if self._swept_at is None:
            return False
        pause_s = (self._clock.now() - self._swept_at).total_seconds()
        return pause_s > self._options.sweep_interval_s + self._options.renew_interval_s

    def _reclaim(self) -> int:
        changed = 0
        for _ in range(MAX_RECLAIM_BATCHES):
            started = time.monotonic()
            if started < self._reclaim_at:
                break
            batch = self._storage.reclaim_expired(
                now=self._clock.now(),
                backoff=default_delay,
                follow_ups=partial(build_follow_ups, self._services, error="lease_expired"),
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
        wanted = [(item, job) for item, job in rows if job is not None and hooks.wants_outcome(job.kind)]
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

    def _record(self, reclaimed: Reclaimed) -> Job | None:
        """Log a reclaim and defer its ``on_failure``. Return the job's row if it had to be read."""
        job, has_failed = None, reclaimed.state == "failed"
        rollups = self._services.rollups
        try:
            if has_failed or rollups.is_enabled or self._services.hooks.wants_outcome(reclaimed.kind):
                job = self._storage.get_job(reclaimed.job_id)
                if reclaimed.state != "cancelled":
                    rollups.count_failure(job, is_final=has_failed)
                if has_failed:
                    defer_failure(self._services, job)
        except Exception as error:
            sweeper_log.warning("Could not send signals for reclaimed job %s: %s", reclaimed.job_id, error)
        sweeper_log.log(
            logging.ERROR if has_failed else logging.WARNING,
            "Reclaimed job %s (%s) because the lease held by %s expired; its state is now %s.",
            reclaimed.job_id,
            reclaimed.kind,
            reclaimed.leased_by or "an unknown worker",
            reclaimed.state,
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

    def _prune(self) -> int:
        storage, clock, options = self._storage, self._clock, self._options
        return (
            self._try(
                "prune jobs",
                lambda: self._in_batches(
                    lambda limit: storage.prune_jobs(options.retention, now=clock.now(), limit=limit)
                ),
            )
            + self._try(
                "prune signals",
                lambda: self._in_batches(
                    lambda limit: storage.prune_signals(
                        older_than=clock.now() - options.signal_ttl, limit=limit
                    )
                ),
            )
            + self._try("prune rate counters", lambda: storage.prune_rate(older_than=clock.now() - RATE_TTL))
            + self._try("prune heartbeats", lambda: storage.prune_nodes(older_than=clock.now() - NODE_TTL))
            + self._try("prune history", self._services.rollups.prune)
        )

    def _in_batches(self, prune: Callable[[int], int]) -> int:
        """Prune for up to ``MAX_PRUNE_S`` and return the row count. The next sweep prunes the rest."""
        deadline = time.monotonic() + MAX_PRUNE_S
        pruned = 0
        while (batch := prune(PRUNE_BATCH)) >= PRUNE_BATCH and time.monotonic() < deadline:
            pruned += batch
        if batch >= PRUNE_BATCH:
            self._prune_at = 0.0
        return pruned + batch
