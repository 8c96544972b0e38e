"""Find the jobs that may be resumed only with a further parameter.

A job that could pay twice needs ``confirm`` (see ``records.old_keys``), and an overdue job needs ``deadline``.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import batched

from django_belay.contract.actions import Retry, Unfreeze
from django_belay.contract.job import Job, Step
from django_belay.records import unfreezing
from django_belay.records.deadlines import is_overdue, renew_deadline
from django_belay.records.erasure import ERASED
from django_belay.records.messages import get_first_id
from django_belay.records.old_keys import KEY_LIFETIME, list_old_calls
from django_belay.records.reserved import SPAWN
from django_belay.records.resumption import find_frozen_refusal
from django_belay.records.retry_reasons import OVERDUE_REASON, SUPERSEDED_REASON, describe_unconfirmed
from django_belay.records.succession import is_superseded
from django_belay.storage import base
from django_belay.storage.base import Controlled, JobFilter
from django_belay.storage.base.reads import BATCH, read_jobs
from django_belay.storage.base.retries import (
    find_retry_refusal,
    iter_aborted_children,
    list_cancelled_with,
)


def reject_unconfirmed(
    storage: base.Storage, action: Retry | Unfreeze, job_ids: Sequence[int], now: datetime
) -> Iterator[Controlled]:
    """Yield a result for each job that the action would resume if it had ``confirm`` or ``deadline``. This only reads.

    A call that was replaced before it started is refused here too, because only its row shows that.
    """
    for batch in batched(job_ids, BATCH, strict=False):
        jobs = storage.list_jobs(JobFilter(ids=list(batch)), limit=BATCH)
        if isinstance(action, Retry):
            superseded = {job.id for job in jobs if job.state in Retry.states and is_superseded(job)}
            yield from (
                Controlled(job_id=pk, state="cancelled", reason=SUPERSEDED_REASON) for pk in superseded
            )
            jobs = [job for job in jobs if job.id not in superseded]
        overdue = {job.id: job for job in jobs if _stays_overdue(storage, action, job, now)}
        yield from (Controlled(job_id=pk, state=overdue[pk].state, reason=OVERDUE_REASON) for pk in overdue)
        jobs = [
            job for job in jobs if job.id not in overdue and (_resumes(action, job) or _has_budget(action))
        ]
        for job, steps in () if action.confirm else _read_old(storage, jobs, now):
            calls = [(job.id, call) for call in list_old_calls(steps, now) if _resumes(action, job)]
            if _resumes_children(action, job):
                calls += _iter_child_calls(storage, job, steps, now)
            if isinstance(action, Retry) and job.state in Retry.states and _may_have_children(job, steps):
                calls += _iter_cancelled_calls(storage, job, now)
            if calls and not _has_other_refusal(storage, action, job, steps):
                yield Controlled(job_id=job.id, state=job.state, reason=describe_unconfirmed(job.id, calls))


def _stays_overdue(storage: base.Storage, action: Retry | Unfreeze, job: Job, now: datetime) -> bool:
    """Return whether the action would resume a job only for its deadline to cancel it."""
    meta = renew_deadline(job.meta, job.kind, action.deadline, now)
    if not (_resumes(action, job) and is_overdue(meta, now)):
        return False
    return not _has_other_refusal(storage, action, job, storage.get_outlines([job.id]).get(job.id, []))


def _resumes(action: Retry | Unfreeze, job: Job) -> bool:
    if job.state in action.states:
        return True
    return isinstance(action, Retry) and action.force and unfreezing.is_frozen_by_handler(job)


def _may_have_children(job: Job, steps: Sequence[Step]) -> bool:
    return get_first_id(job) != job.id or any(step.name.startswith(SPAWN) for step in steps)


def _has_budget(action: Retry | Unfreeze) -> bool:
    return isinstance(action, Retry) and action.has_budget


def _resumes_children(action: Retry | Unfreeze, job: Job) -> bool:
    """Return whether new limits, or the job's next run, may retry its failed child jobs. See ``records.unfreezing``."""
    if _has_budget(action) or unfreezing.get_handler_step(job.errors):
        return True
    return unfreezing.has_accident(job) or unfreezing.has_mismatch(job)


def _has_other_refusal(
    storage: base.Storage, action: Retry | Unfreeze, job: Job, outline: Sequence[Step]
) -> bool:
    """Return whether the job would be refused in any case, so that asking for a parameter would mislead."""
    if isinstance(action, Unfreeze):
        return False
    if job.state in Retry.states:
        return find_retry_refusal(storage, action, job, outline) is not None
    return job.state == "paused" and find_frozen_refusal(job, storage.get_steps(job.id)) is not None


def _read_old(storage: base.Storage, jobs: Sequence[Job], now: datetime) -> list[tuple[Job, list[Step]]]:
    """Return the jobs that are old enough to have an old key, with their histories."""
    old = [
        job
        for job in jobs
        if job.inserted_at and now - job.inserted_at > KEY_LIFETIME and job.input != ERASED
    ]
    histories = storage.get_outlines([job.id for job in old]) if old else {}
    return [(job, histories.get(job.id, [])) for job in old]


def _iter_cancelled_calls(storage: base.Storage, job: Job, now: datetime) -> Iterator[tuple[int, str]]:
    """Yield the old calls of the descendants that were cancelled with a job."""
    ids = [job.id]
    while ids := list_cancelled_with(storage, ids):
        for child, history in _read_old(storage, read_jobs(storage, ids), now):
            if find_retry_refusal(storage, Retry(), child, history) is None:
                yield from ((child.id, call) for call in list_old_calls(history, now))


def _iter_child_calls(
    storage: base.Storage, parent: Job, steps: Sequence[Step], now: datetime
) -> Iterator[tuple[int, str]]:
    """Yield the old calls of a job's failed descendants, except those whose failure their parent has acted on."""
    if not any(step.name.startswith(SPAWN) for step in steps):
        return
    for page in iter_aborted_children(storage, parent.id, steps):
        for child, history in _read_old(storage, [job for job in page if job.state == "failed"], now):
            yield from ((child.id, call) for call in list_old_calls(history, now))
            yield from _iter_child_calls(storage, child, history, now)
