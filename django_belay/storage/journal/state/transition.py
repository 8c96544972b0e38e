"""Pure functions that validate a Store-v2 event and apply it to a core job."""

from typing import NoReturn

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v1 import (
    COMPLETED,
    DISCARDED,
    INTERRUPTED,
    RETRYABLE,
    SUCCESS,
    Available,
    Cancelled,
    Finished,
    Inserted,
    JobEvent,
    Retried,
    Started,
)
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.snapshot import CoreJob, JobState

from .retry import due_window


def insert(event: Inserted) -> CoreJob:
    """Return the new job created by an insert event."""
    state: JobState = "available" if event.eligible_at <= event.at else "scheduled"
    # Keyword arguments would make recovery measurably slower.
    return CoreJob(
        event.job_id, 1, 1, None, state, 0, 1, event.definition, None, event.eligible_at, event.at, None, None,
        None, event.availability_order,
    )  # fmt: skip


def check_revision(job: CoreJob, event: JobEvent) -> None:
    """Reject an event if it expects a different job revision or the revision counter is exhausted."""
    if job.revision >= MAX_U64:
        raise journal_error("consumer_rejected", "logical_revision_exhausted", job.job_id.hex())
    if event.expected_revision != job.revision:
        raise journal_error(
            "consumer_rejected", "revision_conflict", job.job_id.hex(), event.expected_revision, job.revision
        )


def transition(job: CoreJob, event: JobEvent) -> CoreJob:
    """Return the job updated by an event. The caller must check the revision and availability order."""
    kind = type(event)
    if kind is Started:
        return _start(job, event)  # type: ignore[arg-type]
    if kind is Finished:
        return _finish(job, event)  # type: ignore[arg-type]
    if kind is Available:
        return _become_due(job, event)  # type: ignore[arg-type]
    if kind is Cancelled:
        return _cancel(job, event)  # type: ignore[arg-type]
    if kind is Retried:
        return _retry(job, event)  # type: ignore[arg-type]
    raise journal_error("consumer_rejected", "duplicate_insert", job.job_id.hex())


def _become_due(job: CoreJob, event: Available) -> CoreJob:
    if job.state not in ("scheduled", "retryable") or event.due_at != job.eligible_at:
        _reject_transition(job, event)
    job = job.next_revision("available")
    job.eligible_at = event.due_at
    job.availability_order = event.availability_order
    return job


def _start(job: CoreJob, event: Started) -> CoreJob:
    if job.state != "available" or event.attempt != job.next_attempt or event.cycle_token != job.cycle:
        _reject_transition(job, event)
    if event.attempt > job.definition.max_attempts or job.eligible_at is None or event.at < job.eligible_at:
        _reject_transition(job, event)
    job = job.next_revision("executing")
    job.execution = job.revision
    job.attempt = event.attempt
    job.attempted_at = event.at
    return job


def _finish(job: CoreJob, event: Finished) -> CoreJob:
    if job.state != "executing" or event.execution_token != job.execution:
        _reject_transition(job, event)
    if (event.disposition, event.next_attempt) != _expected_disposition(job, event.outcome):
        _reject_transition(job, event)
    if event.next_due_at is not None:
        first, last = due_window(job.attempt, event.at)
        if not first <= event.next_due_at <= last:
            _reject_transition(job, event)
    completed = event.disposition == COMPLETED
    will_retry = event.disposition == RETRYABLE
    job = job.next_revision("completed" if completed else "retryable" if will_retry else "discarded")
    job.next_attempt = event.next_attempt
    job.diagnostic = job.diagnostic if event.diagnostic is None else event.diagnostic
    job.eligible_at = event.next_due_at
    job.completed_at = event.at if completed else None
    job.terminal_at = None if will_retry else event.at
    return job


def _expected_disposition(job: CoreJob, outcome: int) -> tuple[int, int | None]:
    if outcome == SUCCESS:
        return COMPLETED, None
    if outcome == INTERRUPTED:
        return RETRYABLE, job.attempt
    if job.attempt < job.definition.max_attempts:
        return RETRYABLE, job.attempt + 1
    return DISCARDED, None


def _cancel(job: CoreJob, event: Cancelled) -> CoreJob:
    if job.state not in ("available", "scheduled", "retryable", "executing"):
        _reject_transition(job, event)
    if event.execution_token != job.execution:
        _reject_transition(job, event)
    job = job.next_revision("cancelled")
    job.next_attempt = None
    job.terminal_at = event.at
    return job


def _retry(job: CoreJob, event: Retried) -> CoreJob:
    if job.state != ("retryable" if event.mode == 0 else "discarded"):
        _reject_transition(job, event)
    job = job.next_revision("available")
    job.eligible_at = event.at
    job.availability_order = event.availability_order
    if event.mode == 1:
        job.cycle, job.attempt, job.next_attempt, job.attempted_at = job.revision, 0, 1, None
    return job


def _reject_transition(job: CoreJob, event: JobEvent) -> NoReturn:
    name = type(event).__name__.lower()
    raise journal_error("consumer_rejected", "invalid_transition", job.job_id.hex(), job.state, name)
