"""Enqueue the cleanup jobs of cancelled and failed jobs. A sweeper does this, or a fork that waits for them."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from django_belay.contract import envelope
from django_belay.contract.job import Job, NewJob, Step
from django_belay.contract.names import job_scope
from django_belay.engine.durable.compensations.ownership import take_compensations
from django_belay.engine.durable.history.missed_undos import describe_child_work, replace_missed_undos
from django_belay.records.child_work import HAS_CHILD_WORK
from django_belay.records.cleanup import NEEDED, REPLACED, STARTED, Cancellation, build_cleanup_job
from django_belay.records.compensations import DECLARED, list_compensations
from django_belay.records.missed_undos import describe_missed_undos
from django_belay.records.reserved import MISSED_UNDOS_SCOPE, STOPPED
from django_belay.records.step_history import read_value
from django_belay.storage.base import NewStep, Storage


class _Cleanup(NamedTuple):
    """A cleanup job, and the name of the step that records its ID in the history of the aborted job."""

    job_id: int
    row: NewJob
    step: str
    record: Step | None
    has_work: bool


def enqueue_cleanups(
    storage: Storage, histories: Sequence[tuple[Job, Sequence[Step]]], *, min_attempts: int, now: datetime
) -> list[int]:
    """Enqueue the cleanup jobs that are missing, and return the IDs of all that have work to do.

    Compensations get ``min_attempts`` attempts, even if their job had fewer.
    """
    handlers = (_plan_handlers(job, steps) for job, steps in histories if job.state == "cancelled")
    ids = _ensure(storage, list(filter(None, handlers)), now)
    aborted = [one for one in histories if any(step.name in (DECLARED, HAS_CHILD_WORK) for step in one[1])]
    names = [str(job.id) for job, _ in aborted]
    reports = storage.find_signals([MISSED_UNDOS_SCOPE] * len(names), names) if names else []
    compensations = [
        _prepare_compensations(storage, job, steps, min_attempts, now, is_reported=report is not None)
        for (job, steps), report in zip(aborted, reports, strict=True)
    ]
    return ids + _ensure(storage, compensations, now)


def _plan_handlers(job: Job, steps: Sequence[Step]) -> _Cleanup | None:
    records = {step.name: step for step in steps}
    if NEEDED not in records:
        return None
    name = Cancellation.latest(job.id, job.errors).handled_step
    has_work = STARTED in records or REPLACED not in records
    return _Cleanup(job.id, build_cleanup_job(job), name, records.get(name), has_work)


def _prepare_compensations(
    storage: Storage, job: Job, steps: Sequence[Step], min_attempts: int, now: datetime, *, is_reported: bool
) -> _Cleanup:
    records, abort = {step.name: step for step in steps}, Cancellation.latest(job.id, job.errors)
    if abort.abort_step not in records:
        missed = describe_missed_undos(job, steps)
        if not list_compensations(steps):  # Otherwise its cleanup job reports its children.
            missed += describe_child_work(storage, job, steps, is_undone=False)
        if missed or is_reported:
            replace_missed_undos(storage, job, missed, now)
    if REPLACED in records:  # It cannot be retried, so its fork need not wait for a cleanup job to take over.
        calls = take_compensations(storage, job.id, now)
        storage.put_signal(job_scope(job.id), STOPPED, None, now=now)
    else:
        calls = list_compensations(steps)
    attempts = max(job.max_attempts, min_attempts)
    row = replace(build_cleanup_job(job), unique_key=abort.abort_key, max_attempts=attempts)
    return _Cleanup(job.id, row, abort.abort_step, records.get(abort.abort_step), bool(calls))


def _ensure(storage: Storage, cleanups: Sequence[_Cleanup], now: datetime) -> list[int]:
    """Enqueue and record the missing cleanups of different jobs, and return the IDs of all that have work."""
    ids = {one.job_id: read_value(one.record) for one in cleanups if one.record}
    missing = [one for one in cleanups if not one.record]
    # A job's unique key prevents a duplicate until the step is recorded.
    if rows := {one.job_id: one.row for one in missing if one.has_work}:
        inserted = storage.insert_jobs(list(rows.values()), now=now)
        ids |= {job_id: result.job_id for job_id, result in zip(rows, inserted, strict=True)}
    if missing:
        steps = [NewStep(name=one.step, value=envelope.encode(ids.get(one.job_id))) for one in missing]
        storage.put_steps([one.job_id for one in missing], steps, now=now)
    return [ids[one.job_id] for one in cleanups if one.has_work and isinstance(ids[one.job_id], int)]
