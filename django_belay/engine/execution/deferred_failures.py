"""Hand a reclaimed job's ``on_failure`` over to a worker with newer code.

Any sweeper reclaims any expired lease, but ``on_failure`` is defined in code that it may not have yet.
A sweeper that fails a job without a follow-up therefore records the failure as a signal in a reserved
scope. A sweeper that has the option enqueues the follow-up; other records expire after ``SIGNAL_TTL``.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from django_belay.contract.job import Job, Signal
from django_belay.contract.names import ON_FAILURE_SCOPE
from django_belay.engine.execution.on_failure import build_follow_ups, get_on_failure
from django_belay.engine.services import Services
from django_belay.exceptions import JobNotFound, NotSupportedByProfile

# If the reclaiming sweeper knew the kind, the option only applies when it was being deployed at the time.
DEPLOYMENT_WINDOW = timedelta(hours=1)


def defer_failure(services: Services, job: Job) -> None:
    """Record that a reclaimed job failed, unless this process has already enqueued its ``on_failure`` job."""
    if get_on_failure(services, job.kind) is not None:
        return
    payload = {"id": job.id, "kind": job.kind, "attempt": job.attempt, "known": job.kind in services.registry}
    with suppress(NotSupportedByProfile):
        services.storage.write_signal(
            ON_FAILURE_SCOPE, f"{job.id}:{job.attempt}", payload, now=services.clock.now()
        )


def enqueue_deferred(services: Services) -> int:
    """Handle the recorded failures whose kinds have ``on_failure`` here, and return their number."""
    handled = 0
    for record in services.storage.list_signals(ON_FAILURE_SCOPE):
        if get_on_failure(services, record.payload["kind"]) is not None:
            with suppress(JobNotFound):
                _enqueue(services, record)
            handled += services.storage.clear_signal(ON_FAILURE_SCOPE, record.name)
    return handled


def _enqueue(services: Services, record: Signal) -> None:
    job, now = services.storage.get_job(record.payload["id"]), services.clock.now()
    if (job.state, job.attempt) != ("failed", record.payload["attempt"]):
        return  # The job has been retried.
    if record.payload["known"] and now - (job.finished_at or now) > DEPLOYMENT_WINDOW:
        return
    for new in build_follow_ups(services, job.id, job.kind, job.meta, error="lease_expired"):
        # Another sweeper may insert the same follow-up after this one has finished.
        unique = replace(new, unique_key=f"{new.unique_key}:{job.attempt}", unique_mode="always")
        services.storage.insert_jobs([unique], now=now)
