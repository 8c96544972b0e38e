"""Find the child jobs that a stopped parent still needs, and retry them with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django_belay import bulk, client
from django_belay.contract.actions import Retry
from django_belay.exceptions import JobNotFound
from django_belay.failures import retry_now, stored_jobs
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, Step
from django_belay.records import resumption
from django_belay.records.erasure import ERASED
from django_belay.records.handled_error import find_handled_error
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import CHILD_FAILURES
from django_belay.records.step_history import unwrap
from django_belay.storage.base import Controlled

from .values import decode


def list_generations(jobs: Any, job_id: int, *, limit: int | None = None) -> list[list[Job]]:
    """Return a job's failed and cancelled children, then theirs, and so on, with about ``limit`` jobs in all.

    A child is omitted if its parent has continued after its failure, because the parent never reads another outcome.
    """
    generations: list[list[Job]] = []
    parent_ids, seen = [job_id], {job_id}
    while limit is None or len(seen) <= limit:
        children = [child for child in _read_children(jobs, parent_ids, limit) if child.pk not in seen]
        if not children:
            break
        generations.append(children)
        parent_ids = [child.pk for child in children]
        seen.update(parent_ids)
    return generations


def _read_children(jobs: Any, parent_ids: Sequence[int], limit: int | None) -> Iterator[Job]:
    for start in range(0, len(parent_ids), bulk.BATCH):
        ids = parent_ids[start : start + bulk.BATCH]
        records = Step.objects.using(jobs.db).filter(job_id__in=ids, name__startswith=CHILD_FAILURES)
        handled = {pk for value in records.values_list("value", flat=True) for pk in read_failed_ids(value)}
        children = jobs.filter(parent_id__in=ids, state__in=Retry.states).defer("input", "result")
        # Failed jobs come first, because their failure may have cancelled the others.
        children = children.order_by("-state", "pk")[: limit and limit + len(handled)]
        yield from (child for child in children if get_first_id(child) not in handled)


def read_failed_ids(value: bytes | None) -> list[int]:
    """Return the IDs in a ``CHILD_FAILURES`` record. An erased one has none."""
    outcomes = unwrap(decode(value))
    return [outcome["job_id"] for outcome in outcomes] if isinstance(outcomes, list) else []


def retry_with_children(action: Retry, job_id: int) -> list[Controlled]:
    """Retry a job after its descendants, so that it finds them unfinished. ``action`` applies only to the job."""
    try:
        job = client.get(job_id).job
    except JobNotFound:
        return [Controlled.missing(job_id)]
    wait_for_index()
    results: list[Controlled] = []
    for generation in reversed(list_generations(stored_jobs(), job.id) if _can_retry(action, job) else []):
        results += retry_now(Retry(), [child.pk for child in generation])
        for result in results:
            if not result.done and result.state in Retry.states:
                reason = f"child job {result.job_id} cannot be retried"
                return [*results, Controlled(job_id=job.id, state=job.state, reason=reason)]
    return results + retry_now(action, [job.id])


def _can_retry(action: Retry, job: Any) -> bool:
    def get_state(key: str) -> str | None:
        state: str | None = stored_jobs().filter(unique_key=key).values_list("state", flat=True).first()
        return state

    steps = client.get_steps(job.id)
    if job.state not in Retry.states or job.input == ERASED:
        return False
    if not {step.name for step in steps}.isdisjoint(resumption.list_blocking(action)):
        return False
    handled = find_handled_error(job, resumption.without_marker(steps))
    return (handled is None or handled.can_force) and not resumption.find_obstacle(steps, get_state)
