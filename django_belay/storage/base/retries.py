"""Tell what a retry would do to a job, without writing."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import chain

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, Step
from django_belay.records.child_work import is_cancelled_with_parent, list_spawns
from django_belay.records.cleanup import UNDONE
from django_belay.records.erasure import ERASED
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import CHILD_FAILURES, FAILED, RETRYING_SCOPE, SLEEP
from django_belay.records.resumption import find_handler_refusal, find_refusal
from django_belay.records.step_history import read_value
from django_belay.records.wait_record import parse_utc_timestamp
from django_belay.storage import base
from django_belay.storage.base import JobFilter
from django_belay.storage.base.child_work import iter_descendants
from django_belay.storage.base.reads import BATCH, read_jobs, read_outlines


def find_retry_refusal(storage: base.Storage, action: Retry, job: Job, outline: Sequence[Step]) -> str | None:
    """Return why the history of a failed or cancelled job prevents its retry."""

    def get_state(key: str) -> str | None:
        holder = storage.find_by_unique_key(key)
        return holder.state if holder else None

    def read_steps() -> list[Step]:
        return storage.get_steps(job.id)

    names, is_erased = {step.name for step in outline}, job.input == ERASED
    if UNDONE in names and not is_erased and (reason := find_handler_refusal(action, job, read_steps())):
        return reason
    return find_refusal(
        action, job.id, names, read_steps=read_steps, get_state=get_state, is_erased=is_erased
    )


def iter_aborted_children(
    storage: base.Storage, parent_id: int, outline: Sequence[Step]
) -> Iterator[list[Job]]:
    """Yield pages of a job's failed and cancelled children, except those whose failure it has acted on."""
    records = (read_value(step) for step in outline if step.name.startswith(CHILD_FAILURES))
    handled = {one["job_id"] for record in records if isinstance(record, list) for one in record}
    children = JobFilter(parent_id=parent_id, states=Retry.states)
    while page := storage.list_jobs(children, limit=BATCH):
        children = replace(children, before_id=page[-1].id)
        # A child has a higher ID than its parent, unless bad data has a cycle.
        yield [job for job in page if job.id > parent_id and get_first_id(job) not in handled]


def list_cancelled_with(storage: base.Storage, job_ids: Sequence[int]) -> list[int]:
    """Return the nearest descendants that were cancelled with these jobs, which a retry resumes.

    Each of them, when it is retried, resumes its own. A tree's cancellation also reaches below finished jobs.
    """
    jobs = {
        job.id: job for job in read_jobs(storage, job_ids) if job.started_at or get_first_id(job) != job.id
    }
    found: list[int] = []
    for pk, outline in read_outlines(storage, jobs):
        job, has_spawned = jobs[pk], bool(list_spawns(outline))
        if not (has_spawned or get_first_id(job) != pk):
            continue
        match job.errors:
            case [*_, {"reason": _}]:
                found += _iter_nearest(storage, job)
            case _ if has_spawned:
                children = chain.from_iterable(iter_aborted_children(storage, pk, outline))
                found += [child.id for child in children if is_cancelled_with_parent(child)]
    return sorted(found)


def _iter_nearest(storage: base.Storage, job: Job) -> Iterator[int]:
    below = iter_descendants(storage, [job], only_below=lambda child: child.state in ("succeeded", "failed"))
    return (child.id for child in below if is_cancelled_with_parent(child))


def list_retrying(storage: base.Storage, jobs: Sequence[Job], now: datetime) -> list[int]:
    """Return the IDs of the jobs that back off after an error, which a retry makes due.

    Keep this in sync with ``models.retrying_condition()``.
    """
    delayed = {
        job.id: job for job in jobs if job.state == "ready" and job.started_at and (job.ready_at or now) > now
    }
    outlines = storage.get_outlines(list(delayed)) if delayed else {}
    return [
        pk
        for pk, job in delayed.items()
        if _retries_attempt(job, outlines.get(pk, ())) or _retries_step(storage, job, outlines.get(pk, ()))
    ]


def _retries_attempt(job: Job, steps: Sequence[Step]) -> bool:
    match job.errors:
        # A freeze gives its attempt back, so its error has the number of the next one.
        case [*_, dict(error)] if job.attempt > 0 and error.get("attempt") != job.attempt + 1:
            failed_at = parse_utc_timestamp(error.get("at"))
            progress = (
                step for step in steps if step.name.startswith(SLEEP) or not step.name.startswith("$")
            )
            return not any(
                failed_at and step.inserted_at and step.inserted_at > failed_at for step in progress
            )
    return False


def _retries_step(storage: base.Storage, job: Job, steps: Sequence[Step]) -> bool:
    marker = storage.find_signal([RETRYING_SCOPE], str(job.id))
    if marker is None or marker.payload.get("job_attempt") != job.attempt:
        return False
    return all(step.name.removeprefix(FAILED) != marker.payload.get("step") for step in steps)
