"""Failed and retrying jobs: grouping them by their cause, and retrying them for an operator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final

import orjson
from django.db.models import Q
from django.db.models.lookups import Exact, In

from django_belay import bulk, client
from django_belay._api.timezones import to_aware, to_project_time
from django_belay.contract.actions import Retry
from django_belay.contract.erasure import ERASED
from django_belay.contract.job import Job as JobRow
from django_belay.contract.wait_record import parse_utc_timestamp
from django_belay.inspection.last_error import ErrorSummary, LastError
from django_belay.models import Job
from django_belay.routers import BelayRouter
from django_belay.storage.base import Controlled
from django_belay.workflows._handle import find_doomed_dependents

__all__ = ["FailureGroup", "Failures", "count_retrying", "group_failures"]

#: The number of failed jobs, and of retrying jobs, whose errors one call reads.
MAX_JOBS: Final = 2_000
#: Counting stops at this number of retrying jobs in all queues.
MAX_RETRYING: Final = 100_000
#: The failures that the engine records without an exception.
ERROR_CODES: Final = ("budget_exceeded", "lease_expired")
#: The reason that ``retry_now()`` gives for skipping an erased job.
PAYLOAD_ERASED: Final = "the payload was erased"
#: The reason to report if a retried job's workflow cancels it again immediately.
CANCELLED_AGAIN: Final = "a dependency is still failed or cancelled"


@dataclass(slots=True, kw_only=True)
class FailureGroup:
    """The jobs of one kind whose last error has the same exception and location.

    Attributes:
        kind: The kind of the jobs.
        exception: The exception class, ``"budget_exceeded"`` or ``"lease_expired"``. It is empty for other
            failures, such as ``ctx.fail()``.
        location: The line of project code that raised the exception or called the code that did, if known.
        failed: The number of failed jobs.
        retrying: The number of jobs that wait for a retry.
        first_seen: When one of these jobs first failed with this exception.
        last_seen: When one of these jobs last failed.
        sample_id: The ID of the job that failed last.
    """

    kind: str
    exception: str
    location: str
    failed: int = 0
    retrying: int = 0
    first_seen: datetime
    last_seen: datetime
    sample_id: int


@dataclass(slots=True, kw_only=True)
class Failures:
    """The result of ``group_failures()``.

    Attributes:
        groups: The groups, largest first.
        older: If only some failed jobs were read, the value of ``before`` that reads the next ones.
        more_retrying: Whether only some retrying jobs were read.
    """

    groups: list[FailureGroup] = field(default_factory=list)
    older: datetime | None = None
    more_retrying: bool = False


def group_failures(
    *,
    queue: str | None = None,
    kind: str | None = None,
    before: datetime | None = None,
    by_error: bool = True,
) -> Failures:
    """Group the 2,000 jobs that failed last and the newest 2,000 retrying jobs.

    Args:
        queue: Only jobs in this queue.
        kind: Only jobs of this kind.
        before: Only failed jobs that finished at or before this time.
        by_error: Whether to group by exception and location as well as by kind.
    """
    filters = {name: value for name, value in {"queue": queue, "kind": kind}.items() if value is not None}
    jobs = stored_jobs().filter(**filters).annotate(summary=ErrorSummary("errors"))
    jobs = jobs.values_list("pk", "kind", "state", "finished_at", "inserted_at", "summary")
    finished = Q(finished_at__isnull=False) if before is None else Q(finished_at__lte=to_project_time(before))
    failed = list(jobs.failed().filter(finished).order_by("-finished_at")[: MAX_JOBS + 1])
    retrying = list(jobs.retrying().order_by("-pk")[: MAX_JOBS + 1]) if before is None else []

    groups: dict[tuple[str, str, str], FailureGroup] = {}
    for job_id, job_kind, state, finished_at, inserted_at, summary in failed[:MAX_JOBS] + retrying[:MAX_JOBS]:
        error_type, message, location, at, first_type, first_at = orjson.loads(summary)
        exception = error_type or (message if message in ERROR_CODES else "")
        key = (job_kind, str(exception), str(location or "")) if by_error else (job_kind, "", "")
        last = parse_utc_timestamp(at) or to_aware(finished_at or inserted_at)
        assert last is not None
        first = (parse_utc_timestamp(first_at) if first_type == error_type else None) or last
        if (group := groups.get(key)) is None:
            group = groups[key] = FailureGroup(
                kind=key[0],
                exception=key[1],
                location=key[2],
                first_seen=first,
                last_seen=last,
                sample_id=job_id,
            )
        group.failed += state == "failed"
        group.retrying += state != "failed"
        group.first_seen = min(group.first_seen, first)
        if last > group.last_seen:
            group.last_seen, group.sample_id = last, job_id
    return Failures(
        groups=sorted(groups.values(), key=lambda group: -group.failed - group.retrying),
        older=to_aware(failed[MAX_JOBS][3]) if len(failed) > MAX_JOBS else None,
        more_retrying=len(retrying) > MAX_JOBS,
    )


def error_condition(exception: str, location: str) -> Q:
    """Return the condition that selects the jobs with the exception and location of a ``FailureGroup``."""
    error_type, message = LastError("errors", part="type"), LastError("errors", part="error")
    if exception in ERROR_CODES:
        return Q(Exact(error_type, ""), Exact(message, exception))
    condition = Q(Exact(error_type, exception), Exact(LastError("errors", part="location"), location))
    return condition if exception else condition & ~Q(In(message, ERROR_CODES))


def stored_jobs() -> Any:
    """Return a queryset of all jobs that ignores the project's routers, as client calls do."""
    return Job.objects.using(BelayRouter().db_for_read(Job))


def stats_with_retrying() -> list[dict[str, Any]]:
    """Return the items of ``client.stats()`` as dictionaries that also have a ``retrying`` count."""
    retrying = count_retrying()
    return [{**asdict(stats), "retrying": retrying[stats.queue]} for stats in client.stats()]


def count_retrying() -> Counter[str]:
    """Return the number of retrying jobs in each queue, counting at most 100,000 jobs.

    These jobs are also included in ``QueueStats.scheduled``.
    """
    return Counter(stored_jobs().retrying().order_by().values_list("queue", flat=True)[:MAX_RETRYING])


def retry_now(action: Retry, ids: Collection[int]) -> list[Controlled]:
    """Retry failed and cancelled jobs, except erased ones. Without a new budget, also make retrying jobs due."""
    ids, retrying, erased = list(ids), set[int](), []
    for start in range(0, len(ids), bulk.BATCH):
        jobs = stored_jobs().filter(pk__in=ids[start : start + bulk.BATCH]).order_by()
        erased += jobs.filter(input=ERASED).values_list("pk", "state")
        retrying.update(() if action.has_budget else jobs.retrying().values_list("pk", flat=True))
    results = [Controlled(job_id=job_id, state=state, reason=PAYLOAD_ERASED) for job_id, state in erased]
    if retrying:
        results += bulk.reschedule(bulk.where(ids=retrying), timedelta(0))
    if others := set(ids).difference(dict(erased), retrying):
        results += bulk.apply(action, bulk.where(ids=others))
    return results


def report_cancelled_again(result: Controlled) -> Controlled:
    """Return a retry's result, with a reason if the job's workflow cancelled it again immediately."""
    return replace(result, reason=CANCELLED_AGAIN) if result.done and result.state == "cancelled" else result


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
