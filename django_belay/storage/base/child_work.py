"""Read the descendants of an aborted job, to find what they leave behind. ``records.child_work`` has the rules.

The search follows the spawns in step histories rather than ``parent_id``. It therefore includes the child jobs that a
fork has kept, notices those that were pruned, and omits those of a job's earlier links, whose work became final when
the job continued. It takes two reads for each ``BATCH`` of jobs.
"""

from collections.abc import Callable, Container, Iterator, Sequence

from django_belay.contract.job import Job, Step
from django_belay.contract.names import spawn_key_prefix
from django_belay.contract.state import is_terminal
from django_belay.exceptions import StorageError, Unavailable
from django_belay.records.child_work import (
    ChildWork,
    Spawn,
    is_cancelled_with_parent,
    list_awaited_spawns,
    list_spawns,
)
from django_belay.records.erasure import ERASED_NAME
from django_belay.records.messages import get_first_id, has_continued
from django_belay.records.replacement import FORKED, find_original_id
from django_belay.storage import base
from django_belay.storage.base import JobFilter
from django_belay.storage.base.reads import BATCH, iter_jobs, read_outlines


def find_child_work(storage: base.Storage, job: Job, steps: Sequence[Step]) -> ChildWork:
    """Return what a job's descendants leave behind, except those that its fork or its original still relies on."""
    work = ChildWork()
    try:
        _search(storage, job, steps, work)
    except Unavailable:
        raise
    except StorageError as error:  # A report must not keep the compensations from running.
        work.error = type(error).__name__
    return work


def _search(storage: base.Storage, job: Job, steps: Sequence[Step], work: ChildWork) -> None:
    seen = {job.id, *_list_kept(storage, job, steps)}
    # The jobs to read next, and whether each is covered.
    pending = dict(_iter_children(storage, job.id, list_spawns(steps)))
    while ids := [job_id for job_id in pending if job_id not in seen]:
        seen.update(ids)
        covered, pending = pending, {}
        continued: set[int] = set()
        for job_id, child, history in _read(storage, ids):
            if child is None:
                if not covered[job_id]:
                    work.deleted.add(job_id)
                continue
            work.add(child, history, is_covered=covered[job_id])
            for pk, is_covered in _iter_children(storage, job_id, list_spawns(history)):
                pending[pk] = is_covered or covered[job_id]
            if child.parent_id and has_continued(child) and get_first_id(child) == job_id:
                continued.add(child.parent_id)
        for parent_id in continued:
            links = _iter_later_links(storage, parent_id, covered)
            pending |= {link.id: covered[get_first_id(link)] for link in links}


def iter_histories(
    storage: base.Storage, job_id: int, spawns: Sequence[Spawn]
) -> Iterator[tuple[int, Sequence[Step]]]:
    """Yield the ID and the outline of each child job of these spawns, and of its continuations and descendants."""
    pending, seen = [pk for pk, _ in _iter_children(storage, job_id, spawns)], {job_id}
    while ids := [pk for pk in dict.fromkeys(pending) if pk not in seen]:
        seen.update(ids)
        pending, continued = [], set[int]()
        for pk, child, history in _read(storage, ids):
            yield pk, history
            pending += (one for one, _ in _iter_children(storage, pk, list_spawns(history)))
            if child and child.parent_id and has_continued(child) and get_first_id(child) == pk:
                continued.add(child.parent_id)
        for parent_id in continued:
            pending += (link.id for link in _iter_later_links(storage, parent_id, set(ids)))


def sort_awaited(
    storage: base.Storage, job_id: int, steps: Sequence[Step], *, cancelled: Container[int] = ()
) -> tuple[list[Job], list[Job]]:
    """Return the awaited children that a cleanup stops with their descendants, and those that were aborted on their own.

    One of the latter may have left a child of its own that it was waiting for, so those count too. A plan passes the
    jobs that it would have ``cancelled`` by then.
    """
    roots, aborted, pending = list[Job](), list[Job](), [(job_id, steps)]
    for parent_id, history in pending:
        ids = []
        for child in _list_awaited(storage, parent_id, history):
            is_root = (
                not is_terminal(child.state) or child.cancel_requested or is_cancelled_with_parent(child)
            )
            if is_root and child.id not in cancelled:
                roots.append(child)
            elif child.state != "succeeded" and child.started_at:
                aborted.append(child)
                ids.append(child.id)
        pending += read_outlines(storage, ids)
    return roots, aborted


def _list_awaited(storage: base.Storage, job_id: int, steps: Sequence[Step]) -> list[Job]:
    """Return the last link of each child that a job has waited for. Those that a fork has kept are not its own."""
    names = list_awaited_spawns(steps)
    spawns = [spawn for spawn in list_spawns(steps) if spawn.name in names] if names else []
    ids = {pk for pk, _ in _iter_children(storage, job_id, spawns)}
    children = _list_children(storage, job_id) if ids else ()
    return [child for child in children if get_first_id(child) in ids and not has_continued(child)]


def iter_descendants(
    storage: base.Storage, jobs: Sequence[Job], *, only_below: Callable[[Job], bool] = lambda job: True
) -> Iterator[Job]:
    """Yield the descendants of all links of some jobs, parents first. Only a link that has spawned costs a query."""
    ids: list[int] = []
    for job in jobs:
        is_only_link = get_first_id(job) == job.id and not has_continued(job)
        ids += [job.id] if is_only_link else storage.list_links(job.id)
    while ids:
        parents = [pk for pk, outline in read_outlines(storage, ids) if list_spawns(outline)]
        children = [child for pk in parents for child in _list_children(storage, pk)]
        yield from children
        ids = [child.id for child in children if child.started_at and only_below(child)]


def _list_children(storage: base.Storage, parent_id: int) -> list[Job]:
    """Like ``storage.children()``, but read a page at a time. Bad data may have a cycle, which this leaves out."""
    children = iter_jobs(storage, JobFilter(parent_id=parent_id))
    return [child for child in children if child.id > parent_id][::-1]


def _read(storage: base.Storage, ids: Sequence[int]) -> Iterator[tuple[int, Job | None, Sequence[Step]]]:
    for start in range(0, len(ids), BATCH):
        batch = ids[start : start + BATCH]
        jobs = {job.id: job for job in storage.list_jobs(JobFilter(ids=batch), limit=len(batch))}
        histories = storage.get_outlines(batch)
        yield from ((job_id, jobs.get(job_id), histories[job_id]) for job_id in batch)


def _iter_children(
    storage: base.Storage, parent_id: int, spawns: Sequence[Spawn]
) -> Iterator[tuple[int, bool]]:
    """Yield the ID of each child job of these spawns, and whether it is covered."""
    yield from ((job_id, spawn.is_covered) for spawn in spawns for job_id in spawn.ids or ())
    unrecorded = {spawn_key_prefix(parent_id, one.name): one.is_covered for one in spawns if one.ids is None}
    # An erased parent's spawns no longer match its children's keys, so every child counts.
    is_erased = any(spawn.name.startswith(ERASED_NAME) for spawn in spawns)
    for child in storage.children(parent_id) if unrecorded else ():
        prefix = (child.unique_key or "").rpartition(":")[0]
        if is_erased or prefix in unrecorded:
            yield child.id, unrecorded.get(prefix, False)


def _iter_later_links(storage: base.Storage, parent_id: int, first_ids: Container[int]) -> Iterator[Job]:
    """Yield the continuations of some child jobs, which no spawn lists."""
    for job in storage.children(parent_id):
        if get_first_id(job) != job.id and get_first_id(job) in first_ids:
            yield job


def _list_kept(storage: base.Storage, job: Job, steps: Sequence[Step]) -> list[int]:
    """Return the child jobs of those of a job's forks, and of its original, that have not been aborted."""
    ids = [int(step.name.removeprefix(FORKED)) for step in steps if step.name.startswith(FORKED)]
    ids += filter(None, [find_original_id(job.meta)])
    return [
        job_id
        for _, other, history in _read(storage, ids)
        if other and other.state not in ("failed", "cancelled")
        for spawn in list_spawns(history)
        for job_id in spawn.ids or ()
    ]
