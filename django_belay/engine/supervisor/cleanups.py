"""Enqueue the cleanup jobs of cancelled jobs, whichever process or SDK cancelled them."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from django_belay.contract.job import Job
from django_belay.engine.telemetry import job_log_fields, sweeper_log
from django_belay.exceptions import JobNotFound, StorageError, Unavailable
from django_belay.records.cleanup import Cancellation, build_cleanup_job
from django_belay.storage.base import NewStep, Storage

BATCH = 200
#: How far each scan overlaps the previous one, to allow for clock skew and for the canceller's transaction.
OVERLAP = timedelta(minutes=1)
#: How often to scan all cancelled jobs, for cancellations that took even longer to commit.
FULL_SCAN_INTERVAL = timedelta(minutes=15)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CleanupScanner:
    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._since = self._full_scan_at = _EPOCH

    def scan(self, now: datetime) -> int:
        """Enqueue one batch of cleanup jobs and return their number."""
        if now >= self._full_scan_at:
            self._since, self._full_scan_at = _EPOCH, now + FULL_SCAN_INTERVAL
        jobs = self._storage.find_needing_cleanup(since=self._since, limit=BATCH)
        for job in jobs:
            try:
                self._enqueue(job, now)
            except Unavailable:
                raise
            except StorageError as error:
                fields = job_log_fields(job)
                sweeper_log.error("Could not enqueue the cleanup of job %s: %s", job.id, error, extra=fields)
        self._since = now - OVERLAP if len(jobs) < BATCH else jobs[-1].finished_at or self._since
        return len(jobs)

    def _enqueue(self, job: Job, now: datetime) -> None:
        """Insert the cleanup job. Its unique key prevents a duplicate until the step is recorded."""
        [inserted] = self._storage.insert_jobs([build_cleanup_job(job)], now=now)
        name = Cancellation.latest(job.id, job.errors).handled_step
        with suppress(JobNotFound):
            self._storage.put_step(job.id, NewStep(name=name, value=b"%d" % inserted.job_id), now=now)
