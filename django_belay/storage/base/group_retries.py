"""Decide which descendants a group retry resumes together with their ancestor.

A retry prevents the compensations that are due. If the ancestor's children were skipped, it would fail and run those
compensations after all. This module predicts whether the retry will resume the ancestor, so that callers need not
retry it first: a worker could then run it before its children had been retried.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, RunStatus
from django_belay.contract.state import is_terminal
from django_belay.records.resumption import find_refusal
from django_belay.storage.base import JobFilter
from django_belay.storage.base.group_skips import Skip, find_skips

if TYPE_CHECKING:
    from django_belay.storage.base import Storage

#: The number of jobs in one read.
BATCH: Final = 500


def narrow_skips(
    storage: Storage,
    action: Retry,
    group: Container[int],
    skips: dict[int, Skip],
    *,
    root_id: int | None = None,
) -> dict[int, Skip]:
    """Return the skips that remain once the ancestors that the retry will resume no longer count.

    Args:
        group: The IDs of all the jobs, including the skipped ones.
        skips: The result of ``find_skips()`` for all of them, or for one batch.
        root_id: As for ``find_skips()``.
    """
    resumed, seen = set[int](), set[int | None]({None})
    while ancestors := {skip.ancestor_id for skip in skips.values()}.difference(seen, skips):
        seen |= ancestors
        for job in _read(storage, [pk for pk in ancestors if pk is not None and pk in group]):
            if can_retry(storage, action, job) and not (
                _has_lost_key(storage, job) or _is_over_budget(action, job)
            ):
                resumed.add(job.id)
        ids = [pk for pk, skip in skips.items() if skip.ancestor_id in resumed]
        skips = {pk: skip for pk, skip in skips.items() if skip.ancestor_id not in resumed}
        jobs = list(_read(storage, ids))
        skips |= find_skips(storage, jobs, root_id=root_id, resumed=resumed)
    return skips


def can_retry(storage: Storage, action: Retry, job: Job) -> bool:
    """Return whether a job's state and history allow a retry."""

    def get_state(key: str) -> str | None:
        holder = storage.find_by_unique_key(key)
        return holder.state if holder else None

    if job.state not in Retry.states:
        return False
    steps = storage.get_steps(job.id)
    names = {step.name for step in steps}
    return not find_refusal(action, job.id, names, read_steps=lambda: steps, get_state=get_state, job=job)


def _has_lost_key(storage: Storage, job: Job) -> bool:
    holder = storage.find_by_unique_key(job.unique_key) if job.unique_key else None
    return holder is not None and not is_terminal(holder.state)


def _is_over_budget(action: Retry, job: Job) -> bool:
    """Return whether the job would stop again at once, with its limits after the retry."""
    usd_micros = job.budget_usd_micros if action.usd_micros is None else action.usd_micros
    tokens = job.budget_tokens if action.tokens is None else action.tokens
    status = RunStatus(
        state=job.state,
        leased_by=None,
        cancel_requested=False,
        spent_usd_micros=job.spent_usd_micros,
        spent_tokens=job.spent_tokens,
        budget_usd_micros=usd_micros,
        budget_tokens=tokens,
    )
    return status.over_budget


def _read(storage: Storage, ids: Sequence[int]) -> Iterator[Job]:
    for start in range(0, len(ids), BATCH):
        yield from storage.list_jobs(JobFilter(ids=ids[start : start + BATCH]), limit=BATCH)
