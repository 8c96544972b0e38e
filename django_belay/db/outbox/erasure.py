"""Remove the data of erased jobs from the outbox, which keeps delivered writes for a journal that is restored.

A write keeps its effect and loses its payload, so that a restore still repeats no atomic step and revives no job.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

import orjson

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job, NewJob
from django_belay.db.outbox.table import Chain
from django_belay.records.erasure import ERASED, ERASED_TEXT, KEPT_META
from django_belay.records.kept_keys import get_erased_key
from django_belay.records.tags import TagDigests, get_tags, has_tags
from django_belay.storage.base.writes import Answer, Control, Enqueue, PutSignal, RecordStep, Send, Write

_VALUE: Final = ERASED_TEXT.encode()
_NUMBER: Final = re.compile(rb"[0-9]{1,19}")


def erase_jobs(chain: Chain, links: Sequence[Job], scopes: Collection[str]) -> None:
    """Erase the writes that enqueued these erased rows, recorded their steps, or were sent to them or to the scopes."""
    ids = {job.id for job in links}
    ends = {job.unique_key: job.finished_at for job in links if job.unique_key and job.finished_at}
    numbers, clues = {str(pk).encode() for pk in ids}, list(map(orjson.dumps, scopes))
    clues += [b"Send"] if ends else []  # Only the digests of the keys are left.

    def may_match(body: bytes) -> bool:
        return not numbers.isdisjoint(_NUMBER.findall(body)) or any(clue in body for clue in clues)

    chain.rewrite(may_match, lambda write, at: _erase(write, at, {*ids, *scopes}, ends))


def erase_tagged(chain: Chain, tags: TagDigests) -> None:
    """Erase the enqueues with these tags that have no job, because it was pruned or they were duplicates."""
    digests = [digest.encode() for digest in next(iter(tags.values()))]

    def erase(write: Write, _at: datetime) -> Write | None:
        match write:
            case Enqueue():
                return _erase_enqueue(write, lambda _, job: has_tags(get_tags(job.meta), tags))
            case Send(start=NewJob(meta=meta)) if has_tags(get_tags(meta), tags):
                return None
        return write

    chain.rewrite(lambda body: any(digest in body for digest in digests), erase)


def _erase(write: Write, at: datetime, ids: set[int | str], ends: Mapping[str, datetime]) -> Write | None:
    match write:
        case Enqueue():
            return _erase_enqueue(write, lambda job_id, _: job_id in ids)
        case RecordStep(job_id=job_id) if job_id in ids:
            return replace(write, step=replace(write.step, value=_VALUE))
        case Control(target=job_id, action=Cancel() as action) if job_id in ids:
            return replace(write, action=replace(action, reason=""))
        case Answer(job_id=target) | PutSignal(target=target) | Send(target=target) if target in ids:
            return None  # A placeholder would look like a decision or a message.
        case Send(target=str(key)):
            end = ends.get(get_erased_key(key, "incomplete") or key)
            return None if end and at <= end else write  # Later ones are for another job.
    return write


def _erase_enqueue(write: Enqueue, is_erased: Callable[[int, NewJob], bool]) -> Enqueue | None:
    """Drop the erased jobs. A workflow needs all its members, so those fail instead of running."""
    rows = [(pk, job, is_erased(pk, job)) for pk, job in zip(write.ids, write.jobs, strict=True)]
    if not any(erased for _, _, erased in rows):
        return write
    if write.workflow_id is not None:
        return replace(write, jobs=[_blank(job) if erased else job for _, job, erased in rows])
    kept = {pk: job for pk, job, erased in rows if not erased}
    return replace(write, ids=list(kept), jobs=list(kept.values())) if kept else None


def _blank(job: NewJob) -> NewJob:
    key = get_erased_key(job.unique_key, job.unique_mode) or job.unique_key
    meta = {**ERASED, **{name: job.meta[name] for name in KEPT_META if name in job.meta}}
    return replace(job, input=dict(ERASED), meta=meta, unique_key=key, partition_key=None)
