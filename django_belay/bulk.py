"""Operations on all the jobs that match a filter.

```python
for result in bulk.retry(bulk.where(states=["failed"], kind="shop.send_receipt")):
    print(result.job_id, result.state, result.reason)
```

Each operation changes at most ``limit`` matching jobs, and returns a ``Controlled`` for each, newest first.
Changes are committed in batches, so an interrupted operation keeps its progress, and a call inside
``atomic()`` raises ``ConfigurationError``.

Jobs in a state that the operation cannot change are omitted, unless the filter specifies ``ids`` or
``states``. Each operation has an async variant with an ``a`` prefix, such as ``aretry()``. A job that has
continued has the state and ID of its latest continuation.

Unless the filter specifies ``ids``, ``retry()`` and ``unfreeze()`` skip a job whose ancestor's compensations are due
or have started. They also skip one that called a step while handling its error, and its descendants. Its
result has the ``code`` ``"undone"``, and its ``reason`` names the ancestor or the step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Any

from django_belay._api import control
from django_belay._api.async_wrappers import make_async
from django_belay.client import check_filter
from django_belay.contract.actions import (
    Action,
    Cancel,
    Dismiss,
    Erase,
    Freeze,
    Move,
    Reschedule,
    Retry,
    Unfreeze,
)
from django_belay.contract.job import Job
from django_belay.contract.money import Budget
from django_belay.contract.state import STATES, State
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.parsing.durations import Duration
from django_belay.records.messages import has_continued
from django_belay.storage.base import Controlled, JobFilter
from django_belay.storage.base.continuations import resolve_ids
from django_belay.storage.base.group_retries import narrow_skips
from django_belay.storage.base.group_skips import Skip, find_skips

__all__ = [
    "acancel",
    "acount",
    "adismiss",
    "aerase_payload",
    "afreeze",
    "amove",
    "areschedule",
    "aretry",
    "aunfreeze",
    "cancel",
    "count",
    "dismiss",
    "erase_payload",
    "freeze",
    "move",
    "reschedule",
    "retry",
    "unfreeze",
    "where",
]

BATCH = 500


def where(**parts: Any) -> JobFilter:
    """Return a filter for the jobs that match all the given criteria.

    Args:
        **parts: Any arguments of ``client.list_jobs()`` except ``limit``.

    Raises:
        InvalidInput: A criterion is invalid, or there are none, which would select every job.
    """
    jobs = check_filter(JobFilter(**parts))
    if jobs == JobFilter():
        raise InvalidInput("at least one criterion, such as states or kind, is required.", path="where")
    return jobs


def retry(
    jobs: JobFilter,
    *,
    budget: Budget | None = None,
    after_compensations: bool = False,
    limit: int | None = None,
) -> list[Controlled]:
    """Retry failed and cancelled jobs. In a workflow, dependencies are retried before their dependents.

    ``budget`` and ``after_compensations`` apply to each job. Unless the filter has exactly one ID, the jobs are a
    group, which skips those that their exception handlers have stopped. See ``client.retry()``.
    """
    is_one = len(set(jobs.ids or ())) == 1
    action = Retry.with_budget(budget, force=is_one, after_compensations=after_compensations)
    return list(apply(action, jobs, limit=limit, is_group=not is_one))


def cancel(
    jobs: JobFilter,
    *,
    reason: str = "",
    tree: bool = False,
    interrupt: bool = False,
    limit: int | None = None,
) -> list[Controlled]:
    """Cancel unfinished jobs. See ``client.cancel()`` for ``reason``, ``tree`` and ``interrupt``."""
    return list(apply(Cancel(reason=reason, tree=tree, interrupt=interrupt), jobs, limit=limit))


def reschedule(jobs: JobFilter, at: datetime | Duration, *, limit: int | None = None) -> list[Controlled]:
    """Change when ready jobs run or awaiting jobs time out. See ``client.reschedule()``."""
    return list(apply(Reschedule(ready_at=control.resolve_timestamp(at)), jobs, limit=limit))


def move(
    jobs: JobFilter, *, queue: str | None = None, priority: int | None = None, limit: int | None = None
) -> list[Controlled]:
    """Change the queue or priority of unfinished jobs that are not running."""
    return list(apply(Move(queue=queue, priority=priority), jobs, limit=limit))


def freeze(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Prevent ready and awaiting jobs from running until they are unfrozen."""
    return list(apply(Freeze(), jobs, limit=limit))


def unfreeze(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Allow frozen jobs to run again."""
    return list(apply(Unfreeze(), jobs, limit=limit))


def dismiss(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Stop reporting failed jobs as problems. See ``client.dismiss()``."""
    return list(apply(Dismiss(), jobs, limit=limit))


def erase_payload(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Erase the application data of finished jobs. See ``client.erase_payload()``."""
    return list(apply(Erase(), jobs, limit=limit))


def count(jobs: JobFilter, states: frozenset[State] | None = None, *, limit: int | None = None) -> int:
    """Count the matching jobs, up to ``limit``.

    ``states`` narrows the count only if the filter specifies neither ``ids`` nor ``states``.
    """
    return sum(1 for _ in _find_ids(jobs, states or frozenset(STATES), limit))


def apply(
    action: Action, jobs: JobFilter, *, limit: int | None = None, is_group: bool = False
) -> Iterator[Controlled]:
    """Validate an action and apply it to the matching jobs, a batch at a time as the caller iterates. Not public."""
    action = action.clean()
    # A plain list of IDs needs no query, unless there is a limit, which counts only jobs that exist.
    given = jobs.ids if limit is None and jobs == JobFilter(ids=jobs.ids) else None
    skipped: dict[int, Skip] = {}
    if given:
        ids = iter(sorted(set(given), reverse=True))
        if is_group:
            list(_note_skips(Retry(), _find_pages(jobs, action.states, None), skipped))
    elif (is_group or jobs.ids is None) and isinstance(action, Retry | Unfreeze):
        ids = _note_skips(action, _find_pages(jobs, action.states, limit), skipped)
    else:
        ids = _find_ids(jobs, action.states, limit)
    # A retry needs all the IDs at once to order them. The storage backend commits them in batches itself.
    while batch := list(islice(ids, None if isinstance(action, Retry) else BATCH)):
        _reject_transaction()
        has_budget = isinstance(action, Retry) and action.has_budget
        run = _retry_with_budget if has_budget else control.run
        if skipped and isinstance(action, Retry):
            skipped = narrow_skips(storage_for_client().storage, action, set(batch), skipped)
        allowed = [job_id for job_id in batch if job_id not in skipped]
        results = run(action, allowed) if allowed else []
        if refusals := [skipped.pop(job_id).result for job_id in batch if job_id in skipped]:
            results = sorted([*results, *refusals], key=lambda result: -result.job_id)
        yield from (result for result in results if not given or result.code != "not_found")


def _note_skips(
    action: Retry | Unfreeze, pages: Iterable[list[Job]], skipped: dict[int, Skip]
) -> Iterator[int]:
    """Yield the IDs of a group, after adding the jobs to skip to ``skipped``."""
    storage = storage_for_client().storage
    for page in pages:
        skipped |= find_skips(storage, [job for job in page if job.state in action.states])
        yield from (job.id for job in page)


def _retry_with_budget(action: Action, ids: Sequence[int]) -> list[Controlled]:
    # Start with the oldest job, so that a shared budget is raised before the descendants run.
    results = {result.job_id: result for result in control.run(action, sorted(ids))}
    # A workflow member that was retried before its dependency has been cancelled again.
    doomed = [job_id for job_id, result in results.items() if result.done and result.state == "cancelled"]
    results.update(zip(doomed, control.run(Retry(), doomed), strict=True))
    return [results[job_id] for job_id in sorted(results, reverse=True)]


def _find_ids(jobs: JobFilter, states: frozenset[State], limit: int | None) -> Iterator[int]:
    return (job.id for page in _find_pages(jobs, states, limit) for job in page)


def _find_pages(jobs: JobFilter, states: frozenset[State], limit: int | None) -> Iterator[list[Job]]:
    """Yield the matching jobs, newest first. A filter's own IDs or states override ``states``."""
    storage = storage_for_client().storage
    if jobs.ids:
        jobs = replace(jobs, ids=list(resolve_ids(storage, list(jobs.ids)).values()))
    page_filter = jobs if jobs.states is not None or jobs.ids is not None else replace(jobs, states=states)
    remaining = limit
    while remaining is None or remaining > 0:
        size = BATCH if remaining is None else min(BATCH, remaining)
        _reject_transaction()
        page = storage.list_jobs(page_filter, limit=size)
        matches = [job for job in page if jobs.states is None or not has_continued(job)]
        yield matches
        if len(page) < size:
            return
        page_filter = replace(page_filter, before_id=page[-1].id)
        remaining = None if remaining is None else remaining - len(matches)


def _reject_transaction() -> None:
    if storage_for_client().session.is_in_callers_transaction():
        raise ConfigurationError(
            "Bulk operations cannot run inside a transaction because they commit in batches. "
            "Move the call out of the atomic() block, or change the jobs individually."
        )


acount = make_async(count)
acancel = make_async(cancel)
adismiss = make_async(dismiss)
aerase_payload = make_async(erase_payload)
afreeze = make_async(freeze)
amove = make_async(move)
areschedule = make_async(reschedule)
aretry = make_async(retry)
aunfreeze = make_async(unfreeze)
