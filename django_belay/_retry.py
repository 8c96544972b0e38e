"""Retrying jobs for an operator, from the admin, ``belay_jobs`` or ``belay_mcp``."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Final

from django_belay import bulk
from django_belay.contract.erasure import ERASED
from django_belay.contract.job import Job as JobRow
from django_belay.contract.money import Budget
from django_belay.failures import stored_jobs
from django_belay.storage.base import Controlled
from django_belay.workflows._handle import find_doomed_dependents

#: The reason that ``retry_now()`` gives for skipping an erased job.
PAYLOAD_ERASED: Final = "the payload was erased"
#: The reason to report if a retried job's workflow cancels it again immediately.
CANCELLED_AGAIN: Final = "a dependency is still failed or cancelled"


def retry_now(ids: Collection[int], *, budget: Budget | None = None) -> list[Controlled]:
    """Retry failed and cancelled jobs, except erased ones. Without a new budget, also make retrying jobs due."""
    ids, retrying, erased = list(ids), set[int](), []
    for start in range(0, len(ids), bulk.BATCH):
        jobs = stored_jobs().filter(pk__in=ids[start : start + bulk.BATCH]).order_by()
        erased += jobs.filter(input=ERASED).values_list("pk", "state")
        retrying.update(() if budget else jobs.retrying().values_list("pk", flat=True))
    results = [Controlled(job_id=job_id, state=state, reason=PAYLOAD_ERASED) for job_id, state in erased]
    if retrying:
        results += bulk.reschedule(bulk.where(ids=retrying), timedelta(0))
    if others := set(ids).difference(dict(erased), retrying):
        results += bulk.retry(bulk.where(ids=others), budget=budget)
    return results


def find_cancelled_dependents(ids: Sequence[int]) -> list[JobRow]:
    """Return the workflow members that were cancelled because of these jobs, and could run after them."""
    return [row for workflow_id in find_workflows(ids) for row in find_doomed_dependents(workflow_id, ids)]


def find_workflows(ids: Sequence[int]) -> list[str]:
    """Return the IDs of the workflows that these jobs belong to."""
    workflow_ids: set[str] = set()
    for start in range(0, len(ids), bulk.BATCH):
        members = stored_jobs().filter(pk__in=ids[start : start + bulk.BATCH], workflow_id__isnull=False)
        workflow_ids.update(members.order_by().values_list("workflow_id", flat=True))
    return sorted(workflow_ids)
