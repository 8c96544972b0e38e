"""The sweeper: takes back expired leases, mends lost wake-ups, prunes (§§6, 8.4, 8.7).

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
from django_belay.engine.execution.on_failure import follow_ups
from django_belay.engine.execution.outcomes import default_delay
from django_belay.engine.options import WorkerOptions
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, job_facts, sweeper_log
from django_belay.engine.worker.acks import Stored
from django_belay.exceptions import Unavailable
from django_belay.storage.base import Applied, Reclaimed, Storage

RECLAIM_BATCH = 200
PRUNE_BATCH = 500
MAX_BATCHES = 20
PRUNE_INTERVAL_S = 60.0
CLOCK_INTERVAL_S = 60.0
RATE_TTL = timedelta(days=1)
NODE_TTL = timedelta(hours=1)
#: From when on somebody is to know of a transaction that stays open.
OLD_TRANSACTION_S = 600.0


class Sweeper:
    """One pass after another; ``turn`` is one pass."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._storage: Storage = services.storage
        self._clock: Clock = services.clock
        self._options: WorkerOptions = services.options
        self._prune_at = 0.0
        self._check_clock_at = 0.0
        self._is_skewed = False
        self._was_away = False
        self._reclaim_at = 0.0
        self._passed_at: datetime | None = None
        self._is_late = False
        self._said_pid: object = None

    def turn(self) -> int:
        """One pass, unless this node's clock is off; how many rows it changed.

        Raises:
            Unavailable: The storage is away; what was done stays.
        """
        was_late, self._is_late = self._is_late, self._comes_late()
        if (
            self._is_late and not was_late
        ):  # one that is late every time is slow, and has to take back all the same
            self._leave_time_to_renew()
        try:
            return self._pass()
        except Unavailable:
            self.note_outage()
            raise
        finally:
            self._passed_at = self._clock.now()

    def note_outage(self) -> None:
        """The storage is away: when it is back, living workers are to renew their leases first."""
        self._was_away = True

    def _pass(self) -> int:
        if self._was_away:
            self._storage.read_clock()  # raises while it still is
            self._was_away = False
            self._leave_time_to_renew()
        if self._clock_is_off():
            return 0
        changed = self.reconcile()
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_INTERVAL_S
            changed += self._try("deferred on_failure", partial(enqueue_deferred, self._services))
            changed += self._prune()
            self._try("look at transactions", self._look_at_transactions)
        return changed

    def reconcile(self) -> int:
        """Take back expired leases and mend lost wake-ups; how many rows it changed."""
        changed = self._try("reclaim", self._reclaim)
        changed += self._try(
            "resettle parents", lambda: self._storage.resettle_parents(now=self._clock.now())
        )
        changed += self._try(
            "resettle signals", lambda: self._storage.resettle_signals(now=self._clock.now())
        )
        changed += self._try(
            "resettle workflows", lambda: self._storage.resettle_workflows(now=self._clock.now())
        )
        return changed

    def _try(self, name: str, operation: Callable[[], int]) -> int:
        """One part must not keep the others from running."""
        try:
            return operation()
        except Unavailable:
            raise
        except Exception:
            sweeper_log.exception("the sweeper's %s failed; the other parts go on", name)
            return 0

    # -- clock (rule 18) -----------------------------------------------------------

    def _clock_is_off(self) -> bool:
        if time.monotonic() < self._check_clock_at:
            return self._is_skewed
        asked_at, there, answered_at = self._clock.now(), self._storage.read_clock(), self._clock.now()
        if (answered_at - asked_at).total_seconds() > self._options.renew_interval_s:
            self._leave_time_to_renew()
        # The time that the answer took tells nothing of a clock.
        skew = min(max(there, asked_at), answered_at) - there
        was_skewed, self._is_skewed = self._is_skewed, abs(skew) > self._options.lease_ttl / 3
        self._check_clock_at = time.monotonic() + CLOCK_INTERVAL_S
        if self._is_skewed:
            sweeper_log.warning(
                "this node's clock is %.1f s off the storage's, more than a third of a lease; it does not "
                "sweep. Set it by NTP",
                skew.total_seconds(),
            )
        elif was_skewed:
            sweeper_log.warning("this node's clock is right again; it sweeps")
        return self._is_skewed

    # -- expired leases ---------------------------------------------------------------

    def _leave_time_to_renew(self) -> None:
        """While the storage was away nobody could renew: the leases of living runs ran out with the others."""
        self._reclaim_at = time.monotonic() + self._options.lease_ttl.total_seconds() / 2

    def _comes_late(self) -> bool:
        """Whether much more time has gone by since the last pass than lies between two: the process was stopped,
        or its machine suspended. Where it owns the journal, nobody could renew meanwhile."""
        if self._passed_at is None:
            return False
        pause_s = (self._clock.now() - self._passed_at).total_seconds()
        return pause_s > self._options.sweep_interval_s + self._options.renew_interval_s

    def _reclaim(self) -> int:
        changed = 0
        for _ in range(MAX_BATCHES):
            began = time.monotonic()
            if began < self._reclaim_at:
                break
            batch = self._storage.reclaim_expired(
                now=self._clock.now(),
                backoff=default_delay,
                follow_ups=partial(follow_ups, self._services, error="lease_expired"),
                limit=RECLAIM_BATCH,
            )
            if time.monotonic() - began > self._options.renew_interval_s:
                self._leave_time_to_renew()  # no error, and no answer for as long: a network that stalled
            self._report(batch)
            changed += len(batch)
            if len(batch) < RECLAIM_BATCH:
                break
        return changed

    def _report(self, batch: Sequence[Reclaimed]) -> None:
        hooks = self._services.hooks
        # Record every failure before any signal receiver runs.
        rows = [(reclaimed, self._record(reclaimed)) for reclaimed in batch]
        wanted = [(one, job) for one, job in rows if job is not None and hooks.wants_outcome(job.kind)]
        for reclaimed, job in wanted:
            error = {"error": "lease_expired"}
            outcome = (
                Retried(ready_at=job.ready_at or self._clock.now(), error=error)
                if reclaimed.state == "ready"
                else Failed(error=error)
            )
            call_hook(hooks.job_finished, job, Stored(outcome, Applied(job.id, reclaimed.state)), 0.0)
        if wanted:
            call_hook(hooks.thread_ended)  # Close the connections that receivers opened.

    def _record(self, reclaimed: Reclaimed) -> Job | None:
        """Log a reclaim and defer its ``on_failure``. Return the job's row if it had to be read."""
        job, has_failed = None, reclaimed.state == "failed"
        try:
            if has_failed or self._services.hooks.wants_outcome(reclaimed.kind):
                job = self._storage.get_job(reclaimed.job_id)
                if has_failed:
                    defer_failure(self._services, job)
        except Exception as error:
            sweeper_log.warning("Could not report the reclaim of job %s: %s", reclaimed.job_id, error)
        sweeper_log.log(
            logging.ERROR if has_failed else logging.WARNING,
            "job %s (%s): the lease held by %s expired; the job is %s",
            reclaimed.job_id,
            reclaimed.kind,
            reclaimed.leased_by or "nobody",
            reclaimed.state,
            extra=job_facts(job) if job else {"belay_job_id": reclaimed.job_id, "belay_kind": reclaimed.kind},
        )
        return job

    # -- what keeps vacuum from its work -----------------------------------------------

    def _look_at_transactions(self) -> int:
        """Say once of each that is old: claims pass the dead rows that pile up behind it."""
        facts = self._storage.facts()
        age_s, pid = facts.get("transaction_s"), facts.get("transaction_pid")
        is_old = isinstance(age_s, float) and age_s > OLD_TRANSACTION_S
        if is_old and pid != self._said_pid:
            sweeper_log.warning(
                "a transaction of %s (process %s of the server) has been open for %.0f s: until it ends, dead rows "
                "pile up and claims slow down",
                facts.get("transaction_application") or "an unnamed client",
                pid,
                age_s,
            )
        self._said_pid = pid if is_old else None
        return 0

    # -- retention ---------------------------------------------------------------------

    def _prune(self) -> int:
        storage, clock, options = self._storage, self._clock, self._options
        return (
            self._try(
                "pruning of jobs",
                lambda: self._in_batches(
                    lambda limit: storage.prune_jobs(options.retention, now=clock.now(), limit=limit)
                ),
            )
            + self._try(
                "pruning of signals",
                lambda: self._in_batches(
                    lambda limit: storage.prune_signals(
                        older_than=clock.now() - options.signal_ttl, limit=limit
                    )
                ),
            )
            + self._try("pruning of rates", lambda: storage.prune_rate(older_than=clock.now() - RATE_TTL))
            + self._try("pruning of nodes", lambda: storage.prune_nodes(older_than=clock.now() - NODE_TTL))
        )

    def _in_batches(self, prune: Callable[[int], int]) -> int:
        """Delete all there is; the next pass goes on where that is more than one may take."""
        pruned = 0
        for _ in range(MAX_BATCHES):
            batch = prune(PRUNE_BATCH)
            pruned += batch
            if batch < PRUNE_BATCH:
                return pruned
        self._prune_at = 0.0
        return pruned
