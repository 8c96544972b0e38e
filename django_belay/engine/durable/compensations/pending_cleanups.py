"""Find the cleanup jobs that a fork, a parent or a dependent must wait for, and enqueue those that are due."""

from collections.abc import Iterable, Iterator

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.compensations.scheduling import enqueue_cleanups
from django_belay.engine.services import Services
from django_belay.records.cleanup import CLEANUP_STARTS, NEEDED, Cancellation, find_current_keys, is_settled
from django_belay.records.compensations import DECLARED
from django_belay.records.reserved import STOPPED
from django_belay.storage.base.reads import read_jobs, read_outlines


def list_cleanups(services: Services, jobs: Iterable[Job]) -> list[Job]:
    """Like ``iter_cleanups()``, for those of many jobs that have failed or been cancelled."""
    aborted = {job.id: job for job in jobs if job.started_at and job.state in ("failed", "cancelled")}
    return [
        cleanup
        for pk, outline in read_outlines(services.storage, aborted)
        if any(step.name in (NEEDED, DECLARED) for step in outline)
        for cleanup in iter_cleanups(services, aborted[pk])
    ]


def iter_cleanups(services: Services, job: Job) -> Iterator[Job]:
    """Yield a job's cleanup jobs that have neither finished their work nor been given up."""
    if job.state == "succeeded" or job.started_at is None:
        return
    storage = services.storage
    steps, attempts = storage.get_steps(job.id), services.options.max_attempts
    # If another SDK has retried the job, the cleanup jobs that have started are those of an earlier abort.
    has_started = any(step.name in CLEANUP_STARTS for step in steps)
    ids, keys = [], list(find_current_keys(job.id, job.errors, steps)) if has_started else []
    if is_terminal(job.state):
        ids = enqueue_cleanups(storage, [(job, steps)], min_attempts=attempts, now=services.clock.now())
        latest = Cancellation.latest(job.id, job.errors)
        keys = [key for key in keys if key not in (latest.key, latest.abort_key)]
    for cleanup in (*map(storage.find_by_unique_key, keys), *read_jobs(storage, ids)):
        if cleanup is None or is_settled(cleanup):
            continue
        if not (storage.find_signal([job_scope(cleanup.id)], STOPPED)):
            yield cleanup
