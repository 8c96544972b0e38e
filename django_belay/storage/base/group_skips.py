"""Find the jobs that a retry or an unfreeze of a group leaves alone, because their work may have been undone.

A *group* is whatever a filter or a selection in the admin matches. Whoever gives a job's ID has chosen that job, and
may resume it.

Jobs without a parent cost no query. The others cost about two for each generation, however many they are.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, Step
from django_belay.contract.outcome import MISMATCH_SCOPE
from django_belay.contract.state import State, is_terminal
from django_belay.exceptions import JobNotFound
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.compensations import DECLARED, list_compensations
from django_belay.records.retry_reasons import describe_handler_step, describe_undone_ancestor
from django_belay.records.unfreezing import get_fallback_step, get_handler_step
from django_belay.storage.base import Controlled, JobFilter
from django_belay.storage.base.continuations import follow

if TYPE_CHECKING:
    from django_belay.storage.base import Storage


class Skip(NamedTuple):
    """Why a group action skips a job. Exactly one of ``ancestor_id`` and ``handler_step`` is set.

    Attributes:
        ancestor_id: The nearest ancestor whose compensations are due or have started.
        handler_step: A step that the job, or a child job, called while handling its last error.
        handling_id: The ancestor whose error names that step, if the job's own names none.
    """

    job_id: int
    state: State
    ancestor_id: int | None = None
    handler_step: str | None = None
    handling_id: int | None = None

    @property
    def reason(self) -> str:
        if self.ancestor_id is not None:
            return describe_undone_ancestor(self.ancestor_id)
        return describe_handler_step(str(self.handler_step))

    @property
    def result(self) -> Controlled:
        return Controlled(job_id=self.job_id, state=self.state, reason=self.reason)


def find_skips(
    storage: Storage,
    jobs: Sequence[Job],
    *,
    root_id: int | None = None,
    resumed: Container[int] = (),
) -> dict[int, Skip]:
    """Return the jobs to skip, by ID.

    Args:
        root_id: An ancestor that the person has chosen to retry. Neither it nor its own ancestors count.
        resumed: The ancestors whose compensations the same retry prevents. See ``group_retries``.
    """
    parents, last_links = _read_ancestors(storage, jobs, root_id)
    undone = _find_undone(storage, (job for job in last_links.values() if job.id not in resumed))
    skips = {}
    for job in jobs:
        ancestors = [last_links[pk] for pk in _iter_line(job.parent_id, parents) if pk in last_links]
        ancestor_id = next((one.id for one in ancestors if one.id in undone), None)
        # An ancestor's handler may have refunded the order because this job failed.
        is_stopped = _get_handler_step(job) and get_handler_step(job.errors)
        handling = job if is_stopped else next(filter(_get_handler_step, ancestors), None)
        if ancestor_id is not None:
            skips[job.id] = Skip(job.id, job.state, ancestor_id=ancestor_id)
        elif handling is not None:
            step, handling_id = _get_handler_step(handling), None if handling is job else handling.id
            skips[job.id] = Skip(job.id, job.state, handler_step=step, handling_id=handling_id)
    return skips


def _get_handler_step(job: Job) -> str | None:
    """Return none for a job that has been resumed since its last error, even if an operator then froze it."""
    is_stopped = job.state in Retry.states or (job.await_scope or "").startswith(MISMATCH_SCOPE)
    return (get_handler_step(job.errors) or get_fallback_step(job.errors)) if is_stopped else None


def _iter_line(job_id: int | None, parents: dict[int, int | None]) -> Iterator[int]:
    seen = set()  # Bad data may have a cycle.
    while job_id is not None and job_id not in seen:
        seen.add(job_id)
        yield job_id
        job_id = parents.get(job_id)


def _read_ancestors(
    storage: Storage, jobs: Iterable[Job], root_id: int | None
) -> tuple[dict[int, int | None], dict[int, Job]]:
    """Return the parent and the last link of each ancestor. A pruned one is in neither."""
    parents: dict[int, int | None] = {}
    last_links: dict[int, Job] = {}
    while ids := {job.parent_id for job in jobs if job.parent_id is not None} - {root_id, *parents}:
        jobs = storage.list_jobs(JobFilter(ids=sorted(ids)), limit=len(ids))
        for job in jobs:
            parents[job.id] = job.parent_id
            with suppress(JobNotFound):
                last_links[job.id] = follow(storage, job)
    return parents, last_links


def _find_undone(storage: Storage, jobs: Iterable[Job]) -> set[int]:
    suspects = {job.id: job for job in jobs if _may_be_undone(job)}
    short = storage.get_short_histories(list(suspects)) if suspects else {}
    return {
        pk
        for pk, job in suspects.items()
        if (_is_undone(job, short[pk]) if pk in short else _is_undone_by_markers(storage, job))
    }


def _is_aborted(job: Job) -> bool:
    return job.state in Retry.states or (job.cancel_requested and not is_terminal(job.state))


def _may_be_undone(job: Job) -> bool:
    """Another SDK can retry a job whose compensations have started, which then fails at once."""
    return _is_aborted(job) or (job.state in ("ready", "running") and job.attempt > 0 and bool(job.errors))


def _is_undone(job: Job, steps: Sequence[Step]) -> bool:
    has_started = any(step.name == COMPENSATING for step in steps)
    return has_started or (_is_aborted(job) and bool(list_compensations(steps)))


def _is_undone_by_markers(storage: Storage, job: Job) -> bool:
    """Read a long history only if its markers don't tell, because every batch of the job's children asks again."""
    if storage.find_step(job.id, DECLARED) is None:
        return False
    return storage.find_step(job.id, COMPENSATING) is not None or _is_undone(job, storage.get_steps(job.id))
