"""Read jobs and their descendants from the storage, a batch at a time."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, chain

from django_belay.contract.job import Job
from django_belay.records.messages import get_first_id, has_continued
from django_belay.records.reserved import ENQUEUER_TAG, SPAWN
from django_belay.records.tags import TagDigests, get_tags, with_enqueued
from django_belay.storage.base import Storage
from django_belay.storage.base.continuations import list_link_ids, read_last_links
from django_belay.storage.base.reads import BATCH, read_jobs, read_outlines
from django_belay.storage.base.retries import iter_aborted_children


def read_batches(storage: Storage, ids: Iterable[int]) -> Iterator[dict[int, Job | None]]:
    """Map each ID to the last link of its job, if that exists."""
    for batch in batched(ids, BATCH, strict=False):
        found = read_last_links(storage, batch)
        yield {pk: found.get(pk) for pk in batch}


def sort_parents_first(storage: Storage, ids: Iterable[int]) -> list[int]:
    """Move child jobs to the end, oldest first. A child that is cancelled before its parent would fail it."""
    is_child = {
        pk: job is not None and job.parent_id is not None
        for found in read_batches(storage, ids)
        for pk, job in found.items()
    }
    return sorted(is_child, key=lambda pk: pk if is_child[pk] else 0)


def read_children(storage: Storage, jobs: Sequence[Job]) -> Iterator[tuple[int, Job]]:
    """Yield the children of each of the jobs' links, with the job's ID. Only a link that spawned costs a query."""
    owners = {pk: job.id for job in jobs for pk in list_link_ids(storage, job)}
    for pk, steps in read_outlines(storage, owners):
        if any(step.name.startswith(SPAWN) for step in steps):
            yield from ((owners[pk], child) for child in storage.children(pk) if not has_continued(child))


def read_descendants(storage: Storage, jobs: Sequence[Job]) -> dict[int, list[Job]]:
    """Return each job's descendants by its ID, parents first."""
    children: dict[int, list[Job]] = {}
    level = jobs
    while level := [job for job in level if job.id not in children]:
        children |= {job.id: [] for job in level}
        for pk, child in read_children(storage, level):
            if child.id > (child.parent_id or 0):  # Bad data may have a cycle.
                children[pk].append(child)
        level = [child for job in level for child in children[job.id]]
    found = {job.id: list(children[job.id]) for job in jobs}
    for descendants in found.values():
        for job in descendants:
            descendants += children[job.id]
    return found


def list_aborted_generations(storage: Storage, job_id: int) -> list[list[int]]:
    """Return the IDs of the children that a retry with children runs again, then of theirs, and so on."""
    generations, ids = list[list[int]](), [job_id]
    while True:
        pages = (
            iter_aborted_children(storage, pk, steps)
            for pk, steps in read_outlines(storage, ids)
            if pk == job_id or any(step.name.startswith(SPAWN) for step in steps)  # No query for each leaf.
        )
        ids = sorted(child.id for page in chain.from_iterable(pages) for child in page)
        if not ids:
            return generations
        generations.append(ids)


def has_other_tags(storage: Storage, last: Job, tags: TagDigests) -> bool:
    """Return whether the links of a continued job disagree on a tag. A search's digests all stand for one value."""
    if get_first_id(last) == last.id:
        return False
    links = [get_tags(link.meta) for link in read_jobs(storage, storage.list_links(last.id))]
    for name, digests in with_enqueued(tags).items():
        found = {get_tags(last.meta).get(name), *filter(None, (link.get(name) for link in links))}
        found = {one for one in found if one in digests or not str(one).endswith(ENQUEUER_TAG)}
        if len(found) > 1 and not found.issubset(digests):
            return True
    return False
