"""Enqueue the cleanup jobs of cancelled and failed jobs, whichever process or SDK finished them."""

import math
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial

from django_belay.contract.job import Job, Step
from django_belay.engine.durable.compensations.scheduling import enqueue_cleanups
from django_belay.engine.supervisor.tasks import run_grouped
from django_belay.engine.telemetry import job_log_fields, sweeper_log
from django_belay.exceptions import StorageError
from django_belay.storage.base import Storage

BATCH = 200

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CleanupScanner:
    """Finds the jobs that need a cleanup.

    Attributes:
        is_behind: Whether the last scan ran out of time while it was making progress.
    """

    def __init__(self, storage: Storage, min_attempts: int = 1) -> None:
        self._storage, self._min_attempts = storage, min_attempts
        self.is_behind = False

    def scan(self, now: datetime, turn_s: float = math.inf) -> int:
        """Enqueue cleanups for up to about ``turn_s``, and return the number of their jobs."""
        seen: set[int] = set()
        changed, since, ends_at = 0, _EPOCH, time.monotonic() + turn_s
        while True:
            page = self._storage.find_needing_cleanup(since=since, limit=BATCH)
            jobs = [job for job in page if job.id not in seen]  # One that has failed is found again.
            seen.update(job.id for job in jobs)
            changed += run_grouped(partial(self._enqueue, now), jobs, _log_error)
            is_over = len(page) < BATCH or not jobs
            if is_over or time.monotonic() >= ends_at:
                self.is_behind = changed > 0 and not is_over
                return changed
            since = page[BATCH - 1].finished_at or since

    def _enqueue(self, now: datetime, jobs: Sequence[Job]) -> int:
        short = self._storage.get_short_histories([job.id for job in jobs])
        group: list[tuple[Job, Sequence[Step]]] = []
        for job in jobs:
            group.append((job, short[job.id] if job.id in short else self._storage.get_steps(job.id)))
            if job.id not in short or job is jobs[-1]:  # Keep at most one long history in memory.
                enqueue_cleanups(self._storage, group, min_attempts=self._min_attempts, now=now)
                group = []
        return len(jobs)


def _log_error(job: Job, error: StorageError) -> None:
    sweeper_log.error("Could not enqueue the cleanup of job %s: %s", job.id, error, extra=job_log_fields(job))
