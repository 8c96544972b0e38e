"""Operations on all the jobs that match a filter.

```python
for result in bulk.retry(bulk.where(states=["failed"], kind="shop.send_receipt")):
    print(result.job_id, result.state, result.reason)
```

Each operation is a generator that yields a ``Controlled`` for each job, newest first, for at most ``limit``
matching jobs. Nothing happens until you iterate. Changes are committed in batches, so an interrupted
operation keeps its progress, and iterating inside ``atomic()`` raises ``ConfigurationError``.

Jobs in a state that the operation cannot change are omitted, unless the filter specifies ``ids`` or
``states``. Each operation has an async variant with an ``a`` prefix, such as ``aretry()``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

from django_belay import conf
from django_belay._api.async_wrappers import make_async, make_async_iterator
from django_belay._api.control import (
    check_budget,
    check_move,
    check_text,
    report_cancelled,
    resolve_timestamp,
    retry_with_budget,
)
from django_belay.client import job_filter
from django_belay.contract.money import Budget
from django_belay.contract.state import (
    INCOMPLETE,
    MOVABLE,
    RESCHEDULABLE,
    STATES,
    TERMINAL,
    State,
    source_states,
)
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.storage.base import Controlled, JobFilter, Storage

__all__ = [
    "acancel",
    "acount",
    "aerase_payload",
    "afreeze",
    "amove",
    "areschedule",
    "aretry",
    "aunfreeze",
    "cancel",
    "count",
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
    jobs = job_filter(**parts)
    if jobs == JobFilter():
        raise InvalidInput("at least one criterion, such as states or kind, is required.", path="where")
    return jobs


def retry(jobs: JobFilter, *, budget: Budget | None = None, limit: int | None = None) -> Iterator[Controlled]:
    """Retry failed and cancelled jobs. In a workflow, dependencies are retried before their dependents.

    ``budget`` applies to each job. See ``client.retry()``.
    """
    if budget is not None:
        check_budget(budget)

    def retry_all(storage: Storage, ids: Sequence[int], now: datetime) -> list[Controlled]:
        if budget is None:
            return storage.retry_many(ids, now=now)
        # Start with the oldest job, so that a shared budget is raised before the descendants run.
        results = {job_id: retry_with_budget(storage, job_id, budget, now) for job_id in sorted(ids)}
        # A workflow member that was retried before its dependency has been cancelled again.
        doomed = [job_id for job_id, result in results.items() if result.done and result.state == "cancelled"]
        results.update(zip(doomed, storage.retry_many(doomed, now=now), strict=True))
        return [results[job_id] for job_id in ids]

    # The storage backend needs all the IDs at once to order them. It commits them in batches itself.
    yield from _apply_in_batches(jobs, source_states("retry"), limit, retry_all, size=None)


def cancel(
    jobs: JobFilter, *, reason: str = "", tree: bool = False, limit: int | None = None
) -> Iterator[Controlled]:
    """Cancel unfinished jobs. See ``client.cancel()`` for ``reason`` and ``tree``."""
    check_text("reason", reason)
    reason = reason or "cancelled"

    def cancel_batch(storage: Storage, ids: Sequence[int], now: datetime) -> list[Controlled]:
        if not tree:
            return report_cancelled(storage.cancel_many(ids, reason=reason, now=now))
        trees = [storage.request_cancel(job_id, reason=reason, tree=True, now=now) for job_id in ids]
        return report_cancelled([result for results in trees for result in results])

    yield from _apply_in_batches(jobs, INCOMPLETE, limit, cancel_batch, size=BATCH)


def reschedule(
    jobs: JobFilter, at: datetime | timedelta, *, limit: int | None = None
) -> Iterator[Controlled]:
    """Change when ready jobs run or awaiting jobs time out. See ``client.reschedule()``."""
    ready_at = resolve_timestamp(at)
    yield from _apply_to_each(
        jobs,
        RESCHEDULABLE,
        limit,
        lambda storage, job_id, now: storage.reschedule(job_id, ready_at=ready_at, now=now),
    )


def move(
    jobs: JobFilter, *, queue: str | None = None, priority: int | None = None, limit: int | None = None
) -> Iterator[Controlled]:
    """Change the queue or priority of unfinished jobs that are not running."""
    check_move(queue, priority)
    yield from _apply_to_each(
        jobs,
        MOVABLE,
        limit,
        lambda storage, job_id, now: storage.move(job_id, queue=queue, priority=priority, now=now),
    )


def freeze(jobs: JobFilter, *, limit: int | None = None) -> Iterator[Controlled]:
    """Prevent ready and awaiting jobs from running until they are unfrozen."""
    yield from _apply_to_each(
        jobs, source_states("freeze"), limit, lambda storage, job_id, now: storage.freeze(job_id, now=now)
    )


def unfreeze(jobs: JobFilter, *, limit: int | None = None) -> Iterator[Controlled]:
    """Allow frozen jobs to run again."""
    yield from _apply_to_each(
        jobs, source_states("unfreeze"), limit, lambda storage, job_id, now: storage.unfreeze(job_id, now=now)
    )


def erase_payload(jobs: JobFilter, *, limit: int | None = None) -> Iterator[Controlled]:
    """Erase the application data of finished jobs. See ``client.erase_payload()``."""
    yield from _apply_to_each(
        jobs, TERMINAL, limit, lambda storage, job_id, now: storage.erase_payload(job_id, now=now)
    )


def count(jobs: JobFilter, states: frozenset[State] | None = None, *, limit: int | None = None) -> int:
    """Count the matching jobs, up to ``limit``.

    ``states`` narrows the count only if the filter specifies neither ``ids`` nor ``states``.
    """
    return sum(1 for _ in _find_ids(jobs, states or frozenset(STATES), limit))


def _apply_to_each(
    jobs: JobFilter,
    states: frozenset[State],
    limit: int | None,
    operation: Callable[[Storage, int, datetime], Controlled],
) -> Iterator[Controlled]:
    def apply_batch(storage: Storage, ids: Sequence[int], now: datetime) -> list[Controlled]:
        return [operation(storage, job_id, now) for job_id in ids]

    yield from _apply_in_batches(jobs, states, limit, apply_batch, size=BATCH)


def _apply_in_batches(
    jobs: JobFilter,
    states: frozenset[State],
    limit: int | None,
    operation: Callable[[Storage, Sequence[int], datetime], list[Controlled]],
    *,
    size: int | None,
) -> Iterator[Controlled]:
    # A plain list of IDs needs no query, unless there is a limit, which counts only jobs that exist.
    explicit_ids = jobs.ids if limit is None and jobs == JobFilter(ids=jobs.ids) else None
    ids = iter(sorted(set(explicit_ids), reverse=True)) if explicit_ids else _find_ids(jobs, states, limit)
    while batch := list(islice(ids, size)):
        results = operation(_storage(), batch, conf.clock().now())
        yield from (result for result in results if not explicit_ids or result.code != "not_found")


def _find_ids(jobs: JobFilter, states: frozenset[State], limit: int | None) -> Iterator[int]:
    """Yield the IDs of matching jobs, newest first. A filter's own IDs or states override ``states``."""
    page_filter = jobs if jobs.states is not None or jobs.ids is not None else replace(jobs, states=states)
    remaining = limit
    while remaining is None or remaining > 0:
        size = BATCH if remaining is None else min(BATCH, remaining)
        page = _storage().list_jobs(page_filter, limit=size)
        yield from (job.id for job in page)
        if len(page) < size:
            return
        page_filter = replace(page_filter, before_id=page[-1].id)
        remaining = None if remaining is None else remaining - size


def _storage() -> Storage:
    client = storage_for_client()
    if client.session.is_in_callers_transaction():
        raise ConfigurationError(
            "Bulk operations cannot run inside a transaction because they commit in batches. "
            "Move the call out of the atomic() block, or change the jobs individually."
        )
    return client.storage


acount = make_async(count)
acancel = make_async_iterator(cancel, batch=BATCH)
aerase_payload = make_async_iterator(erase_payload, batch=BATCH)
afreeze = make_async_iterator(freeze, batch=BATCH)
amove = make_async_iterator(move, batch=BATCH)
areschedule = make_async_iterator(reschedule, batch=BATCH)
aretry = make_async_iterator(retry, batch=BATCH)
aunfreeze = make_async_iterator(unfreeze, batch=BATCH)
