"""Enqueue the cleanup jobs of cancelled and failed jobs, whichever process or SDK finished them."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from django_belay.contract import envelope
from django_belay.contract.job import Job, NewJob
from django_belay.engine.durable.history.divergences import save_divergences
from django_belay.engine.telemetry import job_log_fields, sweeper_log
from django_belay.exceptions import JobNotFound, StorageError, Unavailable
from django_belay.records.cleanup import NEEDED, Cancellation, build_cleanup_job
from django_belay.records.compensations import DECLARED, describe_rollbacks, list_compensations
from django_belay.storage.base import NewStep, Storage

BATCH = 200

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CleanupScanner:
    """Finds the jobs that need a cleanup. Compensations get ``min_attempts`` attempts, even if their job had fewer."""

    def __init__(self, storage: Storage, min_attempts: int = 1) -> None:
        self._storage, self._min_attempts = storage, min_attempts

    def scan(self, now: datetime) -> int:
        """Enqueue one batch of cleanup jobs and return their number."""
        jobs = self._storage.find_needing_cleanup(since=_EPOCH, limit=BATCH)
        for job in jobs:
            try:
                self._enqueue(job, now)
            except Unavailable:
                raise
            except StorageError as error:
                fields = job_log_fields(job)
                sweeper_log.error("Could not enqueue the cleanup of job %s: %s", job.id, error, extra=fields)
        return len(jobs)

    def _enqueue(self, job: Job, now: datetime) -> None:
        steps = self._storage.get_steps(job.id)
        abort, row = Cancellation.latest(job.id, job.errors), build_cleanup_job(job)
        names = {step.name for step in steps}
        if job.state == "cancelled" and NEEDED in names and abort.handled_step not in names:
            self._insert(job, row, abort.handled_step, now)
        if DECLARED in names and abort.abort_step not in names:
            if problems := list(dict.fromkeys(describe_rollbacks(steps))):
                save_divergences(self._storage, job, job.kind, problems, now)
            row = replace(
                row, unique_key=abort.abort_key, max_attempts=max(job.max_attempts, self._min_attempts)
            )
            self._insert(job, row if list_compensations(steps) else None, abort.abort_step, now)

    def _insert(self, job: Job, row: NewJob | None, step: str, now: datetime) -> None:
        """Insert a cleanup job, if any. Its unique key prevents a duplicate until the step is recorded."""
        job_id = row and self._storage.insert_jobs([row], now=now)[0].job_id
        with suppress(JobNotFound):
            self._storage.put_step(job.id, NewStep(name=step, value=envelope.encode(job_id)), now=now)
