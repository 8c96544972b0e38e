"""Lead from any ID of a job that has continued to its latest row.

Each ``continue_as_new()`` adds a row, or *link*, to the job. The links share an ``Inbox``, and only the last one has
the job's state. Retention keeps the first link while a later one exists.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from django_belay.contract.job import Job
from django_belay.exceptions import JobNotFound
from django_belay.records.lines import successor_key
from django_belay.records.messages import Inbox, get_first_id, has_continued
from django_belay.storage import base
from django_belay.storage.base.reads import read_jobs

#: The states of a key's holder that may have a successor. See ``records.succession``.
_STOPPED: Final = ("failed", "cancelled", "paused")


def follow(storage: base.Storage, job: Job) -> Job:
    """Return the last link of a row's job, or raise ``JobNotFound`` if that was pruned."""
    return _get_last(storage, Inbox.of(job), job.id) if has_continued(job) else job


def get_latest(storage: base.Storage, job_id: int) -> Job:
    """Return the last link of the job with an ID, or raise ``JobNotFound``."""
    try:
        job = storage.get_job(job_id)
    except JobNotFound:  # Earlier versions and other SDKs prune a first link.
        return _get_last(storage, Inbox.of_id(job_id), job_id)
    return follow(storage, job)


def find_job(storage: base.Storage, address: int | str) -> Job | None:
    """Return the last link of the job with an ID, or of the latest job that has or awaits a unique key."""
    if isinstance(address, str):
        job = storage.find_last_job(Inbox(address)) or storage.find_by_unique_key(address)
        if job and job.unique_mode == "incomplete" and (job.cancel_requested or job.state in _STOPPED):
            return storage.find_by_unique_key(successor_key(address)) or job
        return job
    with suppress(JobNotFound):
        return get_latest(storage, address)
    return None


def read_last_links(storage: base.Storage, job_ids: Sequence[int]) -> dict[int, Job]:
    """Map each ID that leads to a job to its last link."""
    current = {row.id: row for row in read_jobs(storage, job_ids) if not has_continued(row)}
    return {pk: job for pk in job_ids if (job := current.get(pk) or find_job(storage, pk))}


def resolve_ids(storage: base.Storage, job_ids: Sequence[int]) -> dict[int, int]:
    """Map each ID that leads to a job to the ID of its last link."""
    return {pk: job.id for pk, job in read_last_links(storage, job_ids).items()}


def list_link_ids(storage: base.Storage, last: Job) -> list[int]:
    """Return the IDs of all links of a job, given its last one. Only a job that has continued costs a query."""
    return [last.id] if get_first_id(last) == last.id else storage.list_links(last.id)


def _get_last(storage: base.Storage, inbox: Inbox, job_id: int) -> Job:
    if (last := storage.find_last_job(inbox)) is None or has_continued(last):
        raise JobNotFound(job_id)
    return last
