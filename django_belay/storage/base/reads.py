"""Read any number of rows or histories from a storage, a batch at a time."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import batched
from typing import Final

from django_belay.contract.job import Job, Step
from django_belay.storage import base
from django_belay.storage.base import JobFilter

#: The number of jobs in one read.
BATCH: Final = 500


def split_filter(jobs: JobFilter) -> Iterator[JobFilter]:
    """Split a filter into ones with at most a batch of IDs, newest first, so that no page repeats a long list."""
    if jobs.ids is None or len(jobs.ids) <= BATCH:
        yield jobs
        return
    ids = {pk for pk in jobs.ids if jobs.before_id is None or pk < jobs.before_id}
    for batch in batched(sorted(ids, reverse=True), BATCH, strict=False):
        yield replace(jobs, ids=list(batch))


def iter_jobs(storage: base.Storage, jobs: JobFilter) -> Iterator[Job]:
    """Yield the matching rows, newest first."""
    for part in split_filter(jobs):
        while page := storage.list_jobs(part, limit=BATCH):
            yield from page
            if len(page) < BATCH or part.ids is not None:
                break
            part = replace(part, before_id=page[-1].id)


def read_jobs(storage: base.Storage, ids: Iterable[int]) -> list[Job]:
    """Return the rows that have these IDs, oldest first."""
    jobs: list[Job] = []
    for batch in batched(ids, BATCH, strict=False):
        jobs += storage.list_jobs(JobFilter(ids=list(batch)), limit=len(batch))
    return sorted(jobs, key=lambda job: job.id)


def read_outlines(storage: base.Storage, ids: Iterable[int]) -> Iterator[tuple[int, list[Step]]]:
    """Yield each ID with the outline of that row's history."""
    for batch in batched(ids, BATCH, strict=False):
        yield from storage.get_outlines(list(batch)).items()
