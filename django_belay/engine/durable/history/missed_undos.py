"""Report the work that an aborted job's compensations may have missed, until the job gets past it."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from django_belay.contract import envelope
from django_belay.contract.job import Job, Step
from django_belay.contract.names import job_scope
from django_belay.engine.durable.history.divergences import log_reports
from django_belay.exceptions import JobNotFound
from django_belay.records.child_work import HAS_CHILD_WORK, is_cancelled_with_parent, list_spawns
from django_belay.records.cleanup import Cancellation
from django_belay.records.missed_undos import CHILD_WORK, describe_missed_undos
from django_belay.records.reports import MAX_REPORTS, Report, decode_reports, encode_reports
from django_belay.records.reserved import DIVERGED, MISSED_UNDOS_SCOPE
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.base.child_work import find_child_work
from django_belay.storage.base.reports import read_reports


def report_child_work(
    storage: Storage, job: Job, steps: Sequence[Step], abort: Cancellation, now: datetime, *, is_undone: bool
) -> None:
    """Add what a job's descendants leave behind to its missed undos, before its first compensation runs.

    A later attempt of the cleanup job keeps that report, because a child job may have delivered since.
    """
    name = f"{CHILD_WORK}{abort.number}"
    if any(step.name == name for step in steps) or not list_spawns(steps):
        return
    reports = describe_child_work(storage, job, steps, is_undone=is_undone)
    if reports:
        replace_missed_undos(storage, job, [*reports, *describe_missed_undos(job, steps)], now)
    storage.put_step(job.id, NewStep(name=name, value=envelope.encode(encode_reports(reports))), now=now)


def note_child_work(storage: Storage, job: Job, now: datetime) -> None:
    """Record ``HAS_CHILD_WORK`` in a job's ancestors. The nearest gets it last, and so vouches for the others."""
    ids: list[int] = []
    with suppress(JobNotFound):
        while (
            job.parent_id and job.parent_id < job.id and not storage.find_step(job.parent_id, HAS_CHILD_WORK)
        ):
            job = storage.get_job(job.parent_id)
            ids.append(job.id)
    for job_id in reversed(ids):
        with suppress(JobNotFound):
            storage.put_step(job_id, NewStep(name=HAS_CHILD_WORK, value=envelope.encode(None)), now=now)


def describe_child_work(
    storage: Storage, job: Job, steps: Sequence[Step], *, is_undone: bool
) -> list[Report]:
    """Describe what an aborted job's descendants leave behind. Unless it is undone, only their finished work matters."""
    if is_undone:
        return find_child_work(storage, job, steps).describe()
    # The job that it was cancelled with reports them, and knows whether one of its undos covers them.
    return [] if is_cancelled_with_parent(job) else find_child_work(storage, job, steps).describe_staying()


def replace_missed_undos(storage: Storage, job: Job, missed: Sequence[Report], now: datetime) -> None:
    """Make these missed undos the job's problem and show them on its page, in place of those of an earlier abort."""
    signal = storage.find_signal([MISSED_UNDOS_SCOPE], str(job.id))
    if not (signal or missed):
        return
    missed, earlier = list(missed[:MAX_REPORTS]), decode_reports(signal and signal.payload)
    stored = read_reports(storage, job.id)
    others = [report for report in stored if report not in (*earlier, *missed)]
    if others or missed:
        storage.write_signal(job_scope(job.id), DIVERGED, encode_reports(others + missed), now=now)
    else:
        storage.clear_signal(job_scope(job.id), DIVERGED)
    if missed:
        storage.write_signal(MISSED_UNDOS_SCOPE, str(job.id), encode_reports(missed), now=now)
    else:
        storage.clear_signal(MISSED_UNDOS_SCOPE, str(job.id))
    log_reports(job, [report for report in missed if report not in stored])
