"""Reclaim the jobs whose leases have expired (§6).

After an outage or a stall, live workers get half a lease's duration to renew first. Only the calls of the reclaimer's
own loop count as evidence of either, so no other sweep can postpone a reclaim.
"""

import logging
import math
import threading
import time
from collections.abc import Sequence
from datetime import datetime
from functools import partial

from django_belay.contract.job import Job
from django_belay.contract.outcome import Failed, Frozen, Outcome, Retried
from django_belay.contract.state import format_state
from django_belay.engine.endings.acks import rescue_expired_lease
from django_belay.engine.endings.on_failure import build_reclaim_follow_ups, defer_failure
from django_belay.engine.endings.outcomes import default_delay
from django_belay.engine.hooks import StoredOutcome
from django_belay.engine.services import Services
from django_belay.engine.supervisor.clock_check import ClockCheck
from django_belay.engine.supervisor.tasks import run_tasks
from django_belay.engine.telemetry import call_hook, job_log_fields, sweeper_log
from django_belay.exceptions import BelayError, Unavailable
from django_belay.storage.base import Ack, Applied, Reclaimed
from django_belay.storage.base.reads import read_jobs

BATCH = 200

_NEXT = {
    "ready": " It will run again after its backoff.",
    "paused": " It has work to undo or a turn to keep. Fix the cause, and then run: belay_jobs unfreeze --auto-frozen",
}
#: The outcome of an attempt whose lease expired, by the job's new state.
_OUTCOMES: dict[str, type[Outcome]] = {"ready": Retried, "failed": Failed, "paused": Frozen}


class Reclaimer:
    """Returns the jobs of dead workers to their queues. Threads may share it.

    Attributes:
        tried_at: The monotonic time of the last search for expired leases.
    """

    def __init__(self, services: Services, clock_check: ClockCheck) -> None:
        self._services = services
        self._storage = services.storage
        self._clock = services.clock
        self._options = services.options
        self._clock_check = clock_check
        self._lock = threading.Lock()
        self._had_outage = False
        self._reclaim_at = 0.0
        self._checked_at: tuple[datetime, float] | None = None
        self._is_late = False
        self.tried_at = -math.inf

    def run_once(self) -> int:
        """Reclaim, unless this node's clock is skewed, and return the number of jobs.

        Raises:
            Unavailable: Storage is unavailable. The changes made so far are kept.
        """
        with self._lock:
            try:
                now = self._read_checked_time()
                return 0 if now is None else self.reclaim(now)
            except Unavailable:
                # This includes a timeout, because whatever blocks these statements also blocks renewals.
                self.record_outage()
                raise

    def record_outage(self) -> None:
        """Record an outage, so that workers get time to renew their leases before the next reclaim."""
        self._had_outage = True

    def reclaim(self, now: datetime) -> int:
        """Reclaim as of ``now``, because the clock may jump after it has been checked."""
        return run_tasks({"reclaim expired leases": partial(self._reclaim, now)}, must_finish=True)

    def _read_checked_time(self) -> datetime | None:
        before, now, after = self._clock.now(), self._clock_check.read(), self._clock.now()
        is_slow = (after - before).total_seconds() > self._options.renew_interval_s
        if self._has_missed_time(now or after) or is_slow or self._had_outage:
            self._leave_time_to_renew()
        self._had_outage = False
        return now

    def _leave_time_to_renew(self) -> None:
        """Postpone reclaiming, so that live workers can renew leases that expired during an outage."""
        self._reclaim_at = time.monotonic() + self._options.lease_ttl.total_seconds() / 2

    def _has_missed_time(self, now: datetime) -> bool:
        """Return whether the clock has jumped or the process was suspended since the previous check.

        The storage backend's clock shows neither if it is on the same host, as a journal's always is.
        """
        previous, self._checked_at = self._checked_at, (now, time.monotonic())
        if previous is None:
            return False
        unrenewed_s = (now - previous[0]).total_seconds() - self._options.renew_interval_s
        was_late, self._is_late = self._is_late, unrenewed_s > self._options.sweep_interval_s
        has_jumped = unrenewed_s > time.monotonic() - previous[1]
        # A reclaimer that is late every time is merely slow, and must still reclaim.
        return has_jumped or (self._is_late and not was_late)

    def _reclaim(self, now: datetime) -> int:
        changed = 0
        while (started := time.monotonic()) >= self._reclaim_at:
            self.tried_at = started
            batch = self._storage.reclaim_expired(
                now=now,
                backoff=default_delay,
                follow_ups=partial(build_reclaim_follow_ups, self._services),
                rescue=partial(self._rescue, now=now),
                limit=BATCH,
            )
            if time.monotonic() - started > self._options.renew_interval_s:
                self._leave_time_to_renew()  # A stalled network also blocks renewals, without any error.
            self._report(batch)
            changed += len(batch)
            if len(batch) < BATCH:
                break
        return changed

    def _rescue(self, job_id: int, kind: str, *, now: datetime) -> Ack | None:
        try:
            return rescue_expired_lease(self._services, job_id, kind, now=now)
        except Unavailable:
            raise
        except BelayError:  # A missing or unreadable row must not keep the other jobs from being reclaimed.
            return None

    def _report(self, batch: Sequence[Reclaimed]) -> None:
        hooks = self._services.hooks
        # Record every failure before any signal receiver runs.
        jobs = self._read_rows(batch)
        rows = [(reclaimed, self._record(reclaimed, jobs.get(reclaimed.job_id))) for reclaimed in batch]
        wanted = [(item, job) for item, job in rows if job is not None and self._wants_outcome(item)]
        for reclaimed, job in wanted:
            error = {"error": "lease_expired"}
            outcome: Outcome = Frozen(error=error) if reclaimed.state == "paused" else Failed(error=error)
            if reclaimed.state == "ready":
                outcome = Retried(ready_at=job.ready_at or self._clock.now(), error=error)
            call_hook(hooks.job_finished, job, StoredOutcome(outcome, Applied(job.id, reclaimed.state)), 0.0)
        if wanted:
            call_hook(hooks.thread_ended)  # Close the connections that receivers opened.

    def _wants_outcome(self, reclaimed: Reclaimed) -> bool:
        """Return whether a signal receiver or, after a cancellation, the job's extension needs its outcome."""
        definition = self._services.registry.find(reclaimed.kind) if reclaimed.state == "cancelled" else None
        return self._services.hooks.wants_outcome(reclaimed.kind) or bool(definition and definition.extension)

    def _needs_row(self, reclaimed: Reclaimed) -> bool:
        return (
            reclaimed.state == "failed" or self._services.rollups.is_enabled or self._wants_outcome(reclaimed)
        )

    def _read_rows(self, batch: Sequence[Reclaimed]) -> dict[int, Job]:
        try:
            return {
                job.id: job
                for job in read_jobs(self._storage, [one.job_id for one in batch if self._needs_row(one)])
            }
        except Exception:  # _record() then reads each row, and reports those that it can't.
            return {}

    def _record(self, reclaimed: Reclaimed, job: Job | None) -> Job | None:
        """Log a reclaim and defer its ``on_failure``. Return the job's row if it had to be read."""
        has_failed = reclaimed.state == "failed"
        rollups = self._services.rollups
        try:
            if self._needs_row(reclaimed):
                job = job or self._storage.get_job(reclaimed.job_id)
                if reclaimed.state in _OUTCOMES:
                    rollups.count_failure(job, _OUTCOMES[reclaimed.state])
                if has_failed:
                    defer_failure(self._services, job)
        except Exception as error:
            sweeper_log.warning("Could not send signals for reclaimed job %s: %s", reclaimed.job_id, error)
        sweeper_log.log(
            logging.ERROR if has_failed or reclaimed.state == "paused" else logging.WARNING,
            "Reclaimed job %s (%s) because the lease held by %s expired; its state is now %s.%s",
            reclaimed.job_id,
            reclaimed.kind,
            reclaimed.leased_by or "an unknown worker",
            format_state(reclaimed.state),
            _NEXT.get(reclaimed.state, ""),
            extra=job_log_fields(job)
            if job
            else {"belay_job_id": reclaimed.job_id, "belay_kind": reclaimed.kind},
        )
        return job
