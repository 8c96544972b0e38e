"""Budgets that a job shares with its descendants. Only this SDK reads the ``meta`` keys that mark them.

A descendant's costs are also added to the ``spent_*`` columns of each ancestor that shares its budget, so
the check in §8.2 applies to the total. If an ancestor has continued, its last link is charged. Keep this module in sync
with ``find_prunable.sql`` and ``find_budget_stopped.sql``.
"""

from django_belay.contract.job import JSON, Job, RunStatus
from django_belay.records.reserved import ANCESTORS_KEY, CLEANUP, SHARED_KEY, UNDOING_KEY


def shares_budget(job: Job) -> bool:
    """Return whether the job's budget includes its descendants."""
    has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
    return has_budget and isinstance(job.meta, dict) and job.meta.get(SHARED_KEY) is True


def get_ancestors(job: Job) -> list[int]:
    """Return the IDs of the ancestors whose budgets include the job."""
    is_descendant = job.parent_id is not None or job.kind.startswith(CLEANUP)
    ids = job.meta.get(ANCESTORS_KEY) if is_descendant and isinstance(job.meta, dict) else None
    if not isinstance(ids, list) or _has_own_allowance(job):
        return []
    return [job_id for job_id in ids if type(job_id) is int]


def _has_own_allowance(job: Job) -> bool:
    """Return whether a cleanup job was retried with its own limit, after a budget had stopped it.

    That replaces its ancestors' limits, which only a retry of those jobs could raise.
    """
    if not job.kind.startswith(CLEANUP) or (job.budget_usd_micros is None and job.budget_tokens is None):
        return False
    errors = job.errors if isinstance(job.errors, list) else ()
    return any(isinstance(entry, dict) and entry.get("error") == "budget_exceeded" for entry in errors)


def is_undoing(job: Job) -> bool:
    """Return whether a job is a cleanup job or, under a shared budget, belongs to a cleanup."""
    return job.kind.startswith(CLEANUP) or (isinstance(job.meta, dict) and job.meta.get(UNDOING_KEY) is True)


def get_child_meta(job: Job, *, is_cancelled: bool = False) -> dict[str, JSON]:
    """Return the ``meta`` that the job's children inherit. It is empty if no shared budget applies."""
    ids = get_ancestors(job) + ([job.id] if shares_budget(job) else [])
    if not ids:
        return {}
    if is_cancelled or is_undoing(job):
        return {ANCESTORS_KEY: ids, UNDOING_KEY: True}
    return {ANCESTORS_KEY: ids}


def is_stopped_by_ancestor(status: RunStatus, errors: JSON) -> bool:
    """Return whether a job failed because of a budget other than its own."""
    match errors:
        case [*_, {"error": "budget_exceeded"}]:
            return status.state == "failed" and not status.over_budget
    return False
