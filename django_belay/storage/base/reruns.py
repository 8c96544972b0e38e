"""Run the failed call of a job that its exception handler has stopped. Only a retry by the job's ID does this."""

from datetime import datetime

from django_belay.contract import envelope
from django_belay.contract.actions import Retry, Unfreeze
from django_belay.exceptions import JobNotFound
from django_belay.records import unfreezing
from django_belay.records.cleanup import UNDONE
from django_belay.records.erasure import ERASED
from django_belay.records.handled_error import build_rerun
from django_belay.records.resumption import find_frozen_refusal, find_handler_refusal
from django_belay.storage import base
from django_belay.storage.base import Controlled, NewStep


def reject_failed(storage: base.Storage, job_id: int, action: Retry) -> Controlled | None:
    """Return a result that rejects the retry of a failed job. Otherwise the backend renames its marker."""
    if storage.find_step(job_id, UNDONE) is None:
        return None
    try:
        job = storage.get_job(job_id)
    except JobNotFound:
        return Controlled.missing(job_id)
    if job.state not in Retry.states or job.input == ERASED:
        return None
    reason = find_handler_refusal(action, job, storage.get_steps(job_id))
    return Controlled(job_id=job_id, state=job.state, reason=reason) if reason else None


def rerun_frozen(storage: base.Storage, action: Retry, refused: Controlled, now: datetime) -> Controlled:
    """Continue a frozen job if a handler has stopped it. Otherwise return the result that has refused its retry."""
    try:
        job = storage.get_job(refused.job_id)
    except JobNotFound:
        return Controlled.missing(refused.job_id)
    if not unfreezing.is_frozen_by_handler(job):
        return refused
    steps = storage.get_steps(job.id)
    if reason := find_frozen_refusal(job, steps):
        return Controlled(job_id=job.id, state=job.state, reason=reason)
    storage.put_step(
        job.id, NewStep(unfreezing.name_rerun(job), envelope.encode(build_rerun(job, steps))), now=now
    )
    return storage.control(Unfreeze(deadline=action.deadline), [job.id], now=now)[0]
