"""Build the ``on_failure`` job that is enqueued when a job fails or misses its deadline.

Any sweeper reclaims any expired lease, but ``on_failure`` is defined in code that it may not have yet.
A sweeper that fails a job without a follow-up therefore records the failure as a signal in a reserved
scope. A sweeper that has the option enqueues the follow-up; other records expire after ``SIGNAL_TTL``.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django_belay.contract.job import JSON, Job, NewJob, Signal
from django_belay.contract.json_value import dump_jsonb
from django_belay.engine.enqueueing.rows import RowBuilder, tag_successor
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import BelayError, JobNotFound, NotSupportedByProfile, Unavailable
from django_belay.records.cleanup import Cancellation
from django_belay.records.deadlines import DEADLINE, has_missed_deadline
from django_belay.records.reserved import ON_FAILURE_KEY, ON_FAILURE_SCOPE
from django_belay.registry import select_arguments

# If the reclaiming sweeper knew the kind, the option only applies when it was being deployed at the time.
DEPLOYMENT_WINDOW = timedelta(hours=1)


def _get_on_failure(services: Services, kind: str) -> str | None:
    """Return a kind's ``on_failure`` option, or ``None`` if it is unset or the kind is not registered."""
    definition = services.registry.find(kind)
    return None if definition is None else definition.options.on_failure


def build_follow_ups(
    services: Services, job_id: int, kind: str, meta: JSON = None, *, error: str, is_secret: bool = False
) -> tuple[NewJob, ...]:
    """Return the ``on_failure`` job for a failed job, or an empty tuple if none can be built.

    With ``is_secret``, the job is encrypted, because ``error`` was.
    """
    on_failure = _get_on_failure(services, kind)
    if on_failure is None:
        return ()
    try:
        return (
            _build_follow_up(
                services, on_failure, {"job_id": job_id, "kind": kind, "error": error}, meta, is_secret
            ),
        )
    except Exception as failure:  # A callable partition key is user code and can raise anything.
        fields = {"belay_job_id": job_id, "belay_kind": kind}
        message = type(failure).__name__ if is_secret else f"{type(failure).__name__}: {failure}"
        worker_log.error("Could not create the on_failure job for job %s: %s", job_id, message, extra=fields)
        return ()


def build_reclaim_follow_ups(services: Services, job_id: int, kind: str) -> tuple[NewJob, ...]:
    """Return the ``on_failure`` job for an expired lease. The storage adds the ``meta``, too late for a serial key."""
    name = _get_on_failure(services, kind)
    handler = services.registry.find(name) if name else None
    if handler and handler.options.serial:
        job = find_job(services, job_id)
        return build_follow_ups(services, job_id, kind, job.meta, error="lease_expired") if job else ()
    return build_follow_ups(services, job_id, kind, error="lease_expired")


def _build_follow_up(
    services: Services, on_failure: str, fields: dict[str, Any], meta: JSON, is_secret: bool
) -> NewJob:
    """Build the ``on_failure`` job with a unique key, so that it is inserted only once.

    ``meta`` is the failed job's.
    """
    definition = services.registry.get(on_failure)
    origin, meta = meta, {**(meta if isinstance(meta, dict) else {}), **definition.options.meta}
    value = dict(definition.codec.wrap_arguments(select_arguments(definition, fields)))
    builder = RowBuilder(
        definition.kind,
        replace(
            definition.options,
            unique=None,
            debounce=None,
            meta=meta,
            encrypted=is_secret or definition.options.encrypted,
        ),
        limits=services.options,
        meta_sources=(),
        now=services.clock.now(),
        registry=services.registry,
    )
    row = builder.make(
        value,
        dump_jsonb(value),
        unique_key=f"{ON_FAILURE_KEY}{fields['job_id']}:{definition.kind}",
        unique_mode="incomplete",
    )
    return tag_successor(row, definition, origin, services.options, definition.options.meta)


def find_job(services: Services, job_id: int) -> Job | None:
    try:
        return services.storage.get_job(job_id)
    except Unavailable:
        raise
    except BelayError:  # The ack must be written even if the row is missing or unreadable.
        return None


def defer_failure(services: Services, job: Job) -> None:
    """Record that a reclaimed job failed, unless this process has already enqueued its ``on_failure`` job."""
    if _get_on_failure(services, job.kind) is not None:
        return
    payload = {"id": job.id, "kind": job.kind, "attempt": job.attempt, "known": job.kind in services.registry}
    with suppress(NotSupportedByProfile):
        services.storage.write_signal(
            ON_FAILURE_SCOPE, f"{job.id}:{job.attempt}", payload, now=services.clock.now()
        )


def enqueue_for_deadlines(services: Services, jobs: Sequence[Job]) -> None:
    """Enqueue the ``on_failure`` jobs of jobs that missed their deadlines, or leave that to a sweeper with the kind."""
    for job in jobs:
        if job.kind not in services.registry:
            defer_failure(services, job)
    _insert(services, [row for job in jobs for row in _build_for_deadline(services, job)])


def enqueue_deferred(services: Services) -> int:
    """Handle the recorded failures whose kinds have ``on_failure`` here, and return their number."""
    handled = 0
    for record in services.storage.list_signals(ON_FAILURE_SCOPE):
        if _get_on_failure(services, record.payload["kind"]) is not None:
            with suppress(JobNotFound):
                _insert(services, _build_for_record(services, record))
            handled += services.storage.clear_signal(ON_FAILURE_SCOPE, record.name)
    return handled


def _build_for_record(services: Services, record: Signal) -> list[NewJob]:
    job, now = services.storage.get_job(record.payload["id"]), services.clock.now()
    if has_missed_deadline(job.state, job.errors) and job.attempt == record.payload["attempt"]:
        return _build_for_deadline(services, job)
    if (job.state, job.attempt) != ("failed", record.payload["attempt"]):
        return []  # The job has been retried.
    if record.payload["known"] and now - (job.finished_at or now) > DEPLOYMENT_WINDOW:
        return []
    return _build_once(services, job, "lease_expired", str(job.attempt))


def _build_for_deadline(services: Services, job: Job) -> list[NewJob]:
    # A job may be cancelled twice without an attempt in between.
    return _build_once(
        services, job, DEADLINE, f"{DEADLINE}:{Cancellation.latest(job.id, job.errors).number}"
    )


def _build_once(services: Services, job: Job, error: str, suffix: str) -> list[NewJob]:
    # Another sweeper may insert the same follow-up after this one has finished.
    return [
        replace(new, unique_key=f"{new.unique_key}:{suffix}", unique_mode="always")
        for new in build_follow_ups(services, job.id, job.kind, job.meta, error=error)
    ]


def _insert(services: Services, rows: Sequence[NewJob]) -> None:
    if rows:
        services.storage.insert_jobs(rows, now=services.clock.now())
