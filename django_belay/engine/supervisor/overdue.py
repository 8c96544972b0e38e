"""Cancel the jobs whose deadline has passed, and enqueue their ``on_failure`` jobs. See ``engine/deadlines.py``."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import batched, groupby
from typing import Final

from django_belay.contract.job import Job
from django_belay.contract.state import is_terminal
from django_belay.engine import deadlines
from django_belay.engine.endings.on_failure import enqueue_for_deadlines
from django_belay.engine.services import Services
from django_belay.engine.supervisor.tasks import run_grouped
from django_belay.engine.telemetry import call_hook, job_log_fields, sweeper_log
from django_belay.exceptions import StorageError
from django_belay.records.deadlines import get_deadline_ms, has_missed_deadline, is_overdue
from django_belay.records.reserved import OVERDUE_SCOPE
from django_belay.storage.base import Controlled, writes
from django_belay.storage.base.continuations import read_last_links
from django_belay.storage.base.reads import read_jobs

BATCH: Final = 200


class OverdueScanner:
    """Enforces deadlines, in whichever state a job is. It needs no worker process."""

    def __init__(self, services: Services) -> None:
        self._services, self._storage = services, services.storage
        # The jobs that are waiting for their last run, each with its due time. They need no second look.
        self._awaiting_last_run: set[tuple[int, datetime | None]] = set()
        self._paused: Iterator[int] | None = None
        self._now: datetime  # The time of the current call of scan().

    @property
    def is_behind(self) -> bool:
        """Whether the last scan has paused before its end."""
        return self._paused is not None

    def scan(self, now: datetime, turn_s: float = math.inf) -> int:
        """Cancel the overdue jobs, and return the number of changes.

        Args:
            turn_s: Pause after this long. The next call resumes there, unless it has no limit.
        """
        groups = self._paused if self._paused and turn_s < math.inf else self._scan()
        self._paused, self._now = None, now
        changed, ends_at = 0, time.monotonic() + turn_s
        for count in groups:
            changed += count
            if time.monotonic() >= ends_at:
                self._paused = groups
                break
        return changed

    def _scan(self) -> Iterator[int]:
        """Yield the number of changes after each group of jobs."""
        earlier = [int(signal.name) for signal in self._storage.list_signals(OVERDUE_SCOPE)]
        # Mark all jobs first, so that one that is cancelled as a descendant still gets its on_failure job.
        marked: set[int] = set()
        known, self._awaiting_last_run = self._awaiting_last_run, set()
        for page in self._read_overdue():
            waiting = known & {(job.id, job.ready_at) for job in page if job.state == "ready"}
            self._awaiting_last_run |= waiting
            jobs = [job for job in page if (job.id, job.ready_at) not in waiting]
            run_grouped(partial(self._mark, marked), jobs, lambda job, error: _log_error(job.id, error))
            yield 0
        for batch in batched(sorted(marked.union(earlier)), BATCH, strict=False):
            # A tree may be large, and may include later jobs of the batch, so it is a group by itself.
            leaves = set(self._storage.find_leaves(batch))
            for are_leaves, ids in groupby(batch, leaves.__contains__):
                end = partial(self._end, marked, are_leaves=are_leaves)
                for group in batched(ids, BATCH if are_leaves else 1, strict=False):
                    yield run_grouped(end, group, _log_error)

    def _read_overdue(self) -> Iterator[list[Job]]:
        now, after = self._now, (0, 0)
        while page := self._storage.find_overdue(now=now, after=after, limit=BATCH):
            yield page
            if len(page) < BATCH:
                return
            after = (get_deadline_ms(page[-1].meta) or after[0], page[-1].id)

    def _mark(self, marked: set[int], jobs: Sequence[Job]) -> int:
        """Mark the jobs that get no last run, and add their IDs to ``marked``."""
        spared = deadlines.find_last_runs(self._storage, jobs)
        self._awaiting_last_run |= {
            (job.id, job.ready_at) for job in jobs if job.id in spared and job.state == "ready"
        }
        if ids := [job.id for job in jobs if job.id not in spared]:
            self._storage.put_marks(OVERDUE_SCOPE, ids, now=self._now)
            marked.update(ids)
        return len(ids)

    def _end(self, marked: set[int], ids: Sequence[int], *, are_leaves: bool) -> int:
        """Cancel the trees of marked jobs, and remove the mark of each that has ended or has a new deadline."""
        jobs = read_last_links(self._storage, ids)
        ending = {pk: job for pk, job in jobs.items() if _is_ending(job, self._now)}
        # Skip a job that is frozen, or that another sweeper has marked and is about to cancel. A later sweep finds it again.
        due = {
            pk: job
            for pk, job in ending.items()
            if pk in marked or job.cancel_requested or is_terminal(job.state)
        }
        results = self._cancel([job.id for job in due.values()], are_leaves) if due else []
        jobs |= read_last_links(self._storage, list(due))
        ended = [pk for pk in ids if pk not in ending or (pk in due and is_terminal(jobs[pk].state))]
        missed = {
            pk: job for pk in ended if (job := jobs.get(pk)) and has_missed_deadline(job.state, job.errors)
        }
        enqueue_for_deadlines(self._services, list(missed.values()))
        descendants = {result.job_id for result in results}.difference(job.id for job in jobs.values())
        deadlines.mark_failing(
            self._storage, [*missed.values(), *read_jobs(self._storage, descendants)], self._now
        )
        cleared = self._storage.clear_marks(OVERDUE_SCOPE, ended) if ended else []
        for job in filter(None, map(missed.get, cleared)):
            message = "Job %s (%s) was cancelled because its deadline had passed."
            sweeper_log.warning(message, job.id, job.kind, extra=job_log_fields(job))
        return sum(result.state == "cancelled" for result in results) + len(cleared)

    def _cancel(self, ids: Sequence[int], are_leaves: bool) -> list[Controlled]:
        """Cancel the trees of jobs, and return the results of the jobs that this has changed."""
        results = writes.control(
            self._storage, replace(deadlines.CANCEL, tree=not are_leaves), ids, self._now
        )
        if cancelled := [result.job_id for result in results if result.done and result.state == "cancelled"]:
            call_hook(self._services.hooks.jobs_cancelled, cancelled)
            call_hook(self._services.hooks.thread_ended)  # Close the connections that receivers opened.
        # A leaf may have spawned or continued in the meantime.
        trees = sorted(set(ids).difference(self._storage.find_leaves(ids))) if are_leaves else []
        results += [result for pk in trees for result in self._cancel([pk], are_leaves=False)]
        return [result for result in results if result.done]


def _is_ending(job: Job, now: datetime) -> bool:
    if is_terminal(job.state):
        return has_missed_deadline(job.state, job.errors)
    return is_overdue(job.meta, now)


def _log_error(job_id: int, error: StorageError) -> None:
    fields = {"belay_job_id": job_id}
    sweeper_log.error("Could not enforce the deadline of job %s: %s", job_id, error, extra=fields)
