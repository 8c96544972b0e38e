"""Read the ancestors of jobs."""

from collections.abc import Iterable
from contextlib import suppress

from django_belay.contract.job import Job
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import Storage
from django_belay.storage.base.continuations import follow
from django_belay.storage.base.reads import read_jobs


class Ancestry:
    """The ancestors of some jobs, up to but not including ``root_id``. Each generation costs about one query."""

    def __init__(self, storage: Storage, jobs: Iterable[Job], root_id: int | None = None) -> None:
        #: The row that spawned each job or ancestor, and the last link of that row's job. A pruned one is in neither.
        self.rows: dict[int, Job] = {}
        self.last_links: dict[int, Job] = {}
        while ids := {job.parent_id for job in jobs if job.parent_id is not None} - {root_id, *self.rows}:
            jobs = read_jobs(storage, ids)
            for job in jobs:
                self.rows[job.id] = job
                with suppress(JobNotFound):
                    self.last_links[job.id] = follow(storage, job)

    def list_rows(self, job: Job) -> list[Job]:
        """Return the rows above a job, nearest first."""
        line: dict[int, Job] = {}
        while job.parent_id in self.rows and job.parent_id not in line:  # Bad data may have a cycle.
            job = self.rows[job.parent_id]
            line[job.id] = job
        return list(line.values())

    def list_ancestors(self, job: Job) -> list[Job]:
        """Return the last link of each of a job's ancestors, nearest first."""
        return [self.last_links[row.id] for row in self.list_rows(job) if row.id in self.last_links]
