"""Operations on all the jobs that match a filter.

```python
from django_belay import bulk

for result in bulk.retry(bulk.where(states=["failed"], kind="shop.send_receipt")):
    print(result.job_id, result.state, result.reason)
```

Each operation changes at most ``limit`` matching jobs, and returns a ``Controlled`` for each, newest first.
Changes are committed in batches, so an interrupted operation keeps its progress, and a call inside
``atomic()`` raises ``ConfigurationError``.

Jobs in a state that the operation cannot change are omitted, unless the filter specifies ``ids`` or
``states``. Each operation has an async variant with an ``a`` prefix, such as ``aretry()``. A job that has
continued has the state and ID of its latest continuation.

The jobs are a *group*, even if the filter specifies ``ids``. An operation skips a job if changing it could lose, undo
or repeat work as a side effect, and its ``reason`` says why. To change such a job anyway, use its handle.
"""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any

from django_belay._actions import Request, execute
from django_belay._api import reach
from django_belay._api.async_wrappers import make_async
from django_belay._api.due_times import KEEP, resolve_timestamp, to_new_deadline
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
from django_belay.contract.money import Budget
from django_belay.contract.state import STATES, State
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.parsing.durations import Duration
from django_belay.records.messages import has_continued
from django_belay.storage.base import Controlled, JobFilter
from django_belay.storage.base.continuations import resolve_ids
from django_belay.storage.base.reads import split_filter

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
    tags = parts.pop("tags", None)
    jobs = check_filter(JobFilter(**parts), tags)
    if jobs == JobFilter():
        raise InvalidInput("at least one criterion, such as states or kind, is required.", path="where")
    return jobs


def retry(
    jobs: JobFilter,
    *,
    budget: Budget | None = None,
    after_compensations: bool = False,
    confirm: bool = False,
    deadline: datetime | Duration | None = KEEP,
    limit: int | None = None,
) -> list[Controlled]:
    """Retry failed and cancelled jobs. In a workflow, dependencies are retried before their dependents.

    ``budget``, ``after_compensations`` and ``confirm`` apply to each job, and ``deadline`` to those whose deadline
    has passed. See ``client.retry()``.
    """
    action = Retry.with_budget(
        budget, after_compensations=after_compensations, confirm=confirm, deadline=to_new_deadline(deadline)
    )
    return _apply(action, jobs, limit)


def cancel(
    jobs: JobFilter,
    *,
    reason: str = "",
    tree: bool = False,
    interrupt: bool = False,
    limit: int | None = None,
) -> list[Controlled]:
    """Cancel unfinished jobs. See ``client.cancel()`` for ``reason``, ``tree`` and ``interrupt``."""
    return _apply(Cancel(reason=reason, tree=tree, interrupt=interrupt), jobs, limit)


def reschedule(jobs: JobFilter, at: datetime | Duration, *, limit: int | None = None) -> list[Controlled]:
    """Change when ready jobs run. Awaiting jobs are skipped. See ``client.reschedule()``."""
    return _apply(Reschedule(ready_at=resolve_timestamp(at)), jobs, limit)


def move(
    jobs: JobFilter, *, queue: str | None = None, priority: int | None = None, limit: int | None = None
) -> list[Controlled]:
    """Change the queue or priority of unfinished jobs that are not running."""
    return _apply(Move(queue=queue, priority=priority), jobs, limit)


def freeze(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Prevent ready and awaiting jobs from running until they are unfrozen."""
    return _apply(Freeze(), jobs, limit)


def unfreeze(
    jobs: JobFilter,
    *,
    confirm: bool = False,
    deadline: datetime | Duration | None = KEEP,
    limit: int | None = None,
) -> list[Controlled]:
    """Allow frozen jobs to run again. ``deadline`` applies to the overdue ones. See ``client.unfreeze()``."""
    return _apply(Unfreeze(confirm=confirm, deadline=to_new_deadline(deadline)), jobs, limit)


def dismiss(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Stop reporting failed jobs as problems. See ``client.dismiss()``."""
    return _apply(Dismiss(), jobs, limit)


def erase_payload(jobs: JobFilter, *, limit: int | None = None) -> list[Controlled]:
    """Erase the application data of finished jobs. See ``client.erase_payload()``.

    With ``tags``, unfinished jobs are skipped instead of omitted. ``belay_jobs erase --tag`` also cancels them, and
    deletes schedules.
    """
    return _apply(Erase(), jobs, limit, frozenset(STATES) if jobs.tag_digests else None)


def count(jobs: JobFilter, states: frozenset[State] | None = None, *, limit: int | None = None) -> int:
    """Count the matching jobs, up to ``limit``.

    ``states`` narrows the count only if the filter specifies neither ``ids`` nor ``states``.
    """
    return sum(1 for _ in _find_ids(jobs, states or frozenset(STATES), limit))


def _apply(
    action: Action, jobs: JobFilter, limit: int | None, states: frozenset[State] | None = None
) -> list[Controlled]:
    request = Request(action, is_group=True, tags=jobs.tag_digests)
    items = execute(request, _find_ids(jobs, states or action.states, limit))
    return sorted((item.result for item in items), key=lambda result: -result.job_id)


def _find_ids(jobs: JobFilter, states: frozenset[State], limit: int | None) -> Iterator[int]:
    """Yield the IDs of the matching jobs, newest first. A filter's own IDs or states override ``states``."""
    storage = storage_for_client().storage
    if jobs.ids:
        jobs = replace(jobs, ids=list(resolve_ids(storage, list(jobs.ids)).values()))
    wanted = jobs if jobs.states is not None or jobs.ids is not None else replace(jobs, states=states)
    remaining = limit
    for part in split_filter(reach.narrow(wanted)):
        while remaining is None or remaining > 0:
            size = BATCH if remaining is None else min(BATCH, remaining)
            _reject_transaction()
            page = storage.list_jobs(part, limit=size)
            matches = [job.id for job in page if jobs.states is None or not has_continued(job)]
            yield from matches
            remaining = None if remaining is None else remaining - len(matches)
            if len(page) < size or len(page) == len(part.ids or ()):
                break
            part = replace(part, before_id=page[-1].id)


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
