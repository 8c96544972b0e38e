"""Find the jobs whose work may have been undone, so that resuming them could ship a refunded order."""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cache, partial
from itertools import pairwise
from typing import Any

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, RunStatus, Step
from django_belay.contract.outcome import MISMATCH_SCOPE
from django_belay.contract.state import is_terminal
from django_belay.records.cleanup import COMPENSATING, STARTED, find_own_children
from django_belay.records.compensations import DECLARED, list_compensations
from django_belay.records.messages import get_first_id
from django_belay.records.unfreezing import get_fallback_step, get_handler_step
from django_belay.storage.base import Storage
from django_belay.storage.base.ancestry import Ancestry

from .forecast import Forecast
from .relatives import read_batches
from .values import Risk


def find_undone_work(
    storage: Storage, jobs: Sequence[Job], *, root_id: int | None = None, resumed: Container[int] = ()
) -> dict[int, Risk]:
    """Return the risks of resuming the jobs, by ID. The same retry prevents the compensations of ``resumed``."""
    ancestry = Ancestry(storage, jobs, root_id)
    undone = _find_undone(storage, (job for job in ancestry.last_links.values() if job.id not in resumed))
    risks, own_children = {}, cache(partial(_find_own_children, storage))
    for job in jobs:
        ancestors = ancestry.list_ancestors(job)
        if any(one.id in undone or _get_handler_step(one) for one in ancestors):
            ancestors = _list_below_cleanup(ancestry, job, own_children)
        ancestor_id = next((one.id for one in ancestors if one.id in undone), None)
        # An ancestor's handler may have refunded the order because this job failed.
        is_stopped = _get_handler_step(job) and get_handler_step(job.errors)
        handling = job if is_stopped else next(filter(_get_handler_step, ancestors), None)
        if ancestor_id is not None:
            risks[job.id] = Risk("ancestor_undone", ancestor_id)
        elif handling is not None:
            handling_id = None if handling is job else handling.id
            risks[job.id] = Risk("handler_step", handling_id, _get_handler_step(handling))
    return risks


def _list_below_cleanup(
    ancestry: Ancestry, job: Job, own_children: Callable[[int], set[int] | None]
) -> list[Job]:
    """Return a job's ancestors up to one whose cleanup has spawned it or them. Such work is itself an undo."""
    ancestors: list[Job] = []
    for child, parent in pairwise([job, *ancestry.list_rows(job)]):
        own = own_children(parent.id)
        if own is not None and get_first_id(child) not in own:
            break
        ancestors += filter(None, [ancestry.last_links.get(parent.id)])
    return ancestors


def _find_own_children(storage: Storage, job_id: int) -> set[int] | None:
    if storage.find_step(job_id, STARTED) is None:
        return None
    return find_own_children(storage.get_outlines([job_id])[job_id])


def find_retry_risks(
    storage: Storage,
    action: Retry,
    risks: dict[int, Risk],
    group: Container[int],
    now: datetime,
    *,
    root_id: int | None = None,
) -> dict[int, Risk]:
    """Return the ``risks`` that remain once the ancestors that the same retry resumes no longer count.

    A retry prevents the compensations that are due. If the ancestor's children were skipped, it would fail and run
    them after all. Its retry is predicted, because a worker could otherwise run it before its children are retried.
    """
    resumed, seen = set[int](), set[int | None]()
    while ancestors := {one.job_id for one in risks.values() if one.code == "ancestor_undone"}.difference(
        seen, risks
    ):
        seen |= ancestors
        selected = [pk for pk in ancestors if pk is not None and pk in group]
        results = Forecast(storage, now).run(action, selected)
        done = [one.job_id for one in results if one.done and one.state in Retry.states]
        statuses = storage.get_run_statuses(done) if done else {}
        resumed.update(pk for pk, status in statuses.items() if not _is_over_budget(action, status))
        freed = [pk for pk, one in risks.items() if one.code == "ancestor_undone" and one.job_id in resumed]
        risks = {pk: risks[pk] for pk in risks.keys() - freed}
        for found in read_batches(storage, freed):
            jobs = list(filter(None, found.values()))
            risks |= find_undone_work(storage, jobs, root_id=root_id, resumed=resumed)
    return risks


def _is_over_budget(action: Retry, status: RunStatus) -> bool:
    """Return whether a job would stop again at once, with its limits after the retry."""
    limits = {"budget_usd_micros": action.usd_micros, "budget_tokens": action.tokens}
    changes: dict[str, Any] = {name: value for name, value in limits.items() if value is not None}
    return replace(status, **changes).over_budget


def _get_handler_step(job: Job) -> str | None:
    """Return the step that a stopped job's handler called. A job that was resumed and then frozen by hand has none."""
    is_stopped = job.state in Retry.states or (job.await_scope or "").startswith(MISMATCH_SCOPE)
    return (get_handler_step(job.errors) or get_fallback_step(job.errors)) if is_stopped else None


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
