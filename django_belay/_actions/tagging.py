"""Tag the jobs that were stored before ``TAGS`` had its present names, or by a program that doesn't tag."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import batched
from typing import NamedTuple

from django_belay import conf
from django_belay.contract.job import Job
from django_belay.db import storage_for_client
from django_belay.engine.enqueueing.tags import Tagger, list_key_ids, list_tag_names
from django_belay.records.copies import find_source_id
from django_belay.records.messages import read_link
from django_belay.records.reserved import CLEANUP
from django_belay.records.tags import Tags, get_tags, is_untagged, layer_tags
from django_belay.registry import registry
from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.base.reads import BATCH, iter_jobs, read_jobs


class Tagged(NamedTuple):
    """The number of jobs that were tagged, and the IDs of those that could not be."""

    done: int
    failed: list[int]


def find_untagged(storage: Storage) -> Iterator[Job]:
    """Yield the untagged jobs, newest first. No index has them, so this reads every job."""
    settings = conf.get()
    return iter_jobs(
        storage, JobFilter(lacks_tags=list_tag_names(settings), tag_key_ids=list_key_ids(settings))
    )


def tag_stored_jobs(*, is_plan: bool = False, progress: Callable[[int, int], None] | None = None) -> Tagged:
    """Tag every untagged job, oldest first, so that each can inherit from the job that it comes from.

    Args:
        progress: Called before each batch and at the end, with the numbers of the jobs that were handled and found.
    """
    storage, done, failed = storage_for_client().storage, 0, set[int]()
    names, key_ids = list_tag_names(conf.get()), list_key_ids(conf.get())
    ids = sorted(job.id for job in find_untagged(storage))
    for number, batch in enumerate(batched(ids, BATCH, strict=False)):
        if progress:
            progress(number * BATCH, len(ids))
        jobs = read_jobs(storage, batch)
        origins = {job.id: _find_origin_id(job) for job in jobs}
        known = {
            job.id: get_tags(job.meta) for job in read_jobs(storage, set(filter(None, origins.values())))
        }
        changes = []
        for job in jobs:
            origin = origins[job.id] or 0
            definition, inherited = registry.find(job.kind), known.get(origin, {})
            extension = definition.extension if definition and isinstance(job.input, dict) else None
            if extension and not origin:
                inherited = extension.find_inherited_tags(storage, job, known)
            tags = {} if origin in failed else _derive(job, inherited)
            if is_untagged(tags, names, key_ids):
                failed.add(job.id)
            else:
                if extension:
                    tags = extension.add_later_tags(job, tags)
                known[job.id] = tags
                changes.append((job.id, tags))
                if extension and not is_plan:
                    extension.on_tagged(storage, job, tags)
        if changes:
            done += len(changes) if is_plan else storage.set_tags(changes, now=conf.clock().now())
    if progress and ids:
        progress(len(ids), len(ids))
    return Tagged(done, sorted(failed))


def _find_origin_id(job: Job) -> int | None:
    return read_link(job)[1] or find_source_id(job) or job.parent_id


def _derive(job: Job, inherited: Tags) -> Tags:
    """Return a stored job's tags, or nothing if its input or ``meta`` can't be read."""
    if not isinstance(job.meta, dict):
        return {}
    job = job if isinstance(job.input, dict) else replace(job, input={})
    definition, settings = registry.find(job.kind.removeprefix(CLEANUP)), conf.get()
    tags = own = Tagger(definition, job.meta, settings).derive(job.input)
    if read_link(job)[1] or find_source_id(job):  # Its meta is a copy, which doesn't override.
        own = Tagger(definition, job.meta, settings, own_meta={}).derive(job.input)
    # What it has inherited before stays, because that job may have been pruned.
    return tags and layer_tags(tags, get_tags(job.meta), inherited, own)
