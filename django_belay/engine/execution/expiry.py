"""Decide whether a claimed job has waited for longer than its ``expires`` option allows."""

from datetime import datetime, timedelta

from django_belay.contract.job import Job
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.parsing.cron import ON_TIME
from django_belay.records.lines import get_due_at
from django_belay.records.reserved import CLEANUP


def has_expired(run: Run, expires_s: float, services: Services) -> bool:
    """Return whether a job that has never started is too late to run."""
    job = run.job
    if job.wf_deps:  # The time at which dependencies were satisfied is not stored.
        return False
    if job.kind.startswith(CLEANUP):  # It has its original's options, but work must be undone however late.
        return False
    due = get_due_at(job)
    missed = _get_missed_time(job, due, run.definition.options.run_after, services)
    # With a frozen clock, is_first is false for a job that is claimed as soon as it is due.
    is_unstarted = job.started_at == run.claimed_at and not job.errors
    return is_unstarted and run.claimed_at - due + missed > timedelta(seconds=expires_s)


def _get_missed_time(
    job: Job, due: datetime, run_after: datetime | timedelta | None, services: Services
) -> timedelta:
    """Return how long after its slot a missed run was enqueued, or zero if it has been rescheduled since.

    A scheduler's usual delay doesn't count, because it can be longer than a short ``expires``.
    """
    if job.cron_slot is None:
        return timedelta(0)
    missed = job.inserted_at - job.cron_slot
    is_on_time = missed <= max(ON_TIME, timedelta(seconds=2 * services.options.cron_interval_s))
    delay = run_after if isinstance(run_after, timedelta) else timedelta(0)
    is_rescheduled = due - job.inserted_at > delay + services.storage.capabilities.resolution
    return timedelta(0) if is_on_time or is_rescheduled else missed
