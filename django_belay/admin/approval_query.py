"""Finding the jobs that wait for an approval, in bounded time."""

from __future__ import annotations

from typing import Any, Final

from django.db.models import Exists, OuterRef, Q, QuerySet, TextField, Value
from django.db.models.functions import Concat, Substr
from django.http import HttpRequest

from django_belay import conf
from django_belay.models import Step
from django_belay.records.reserved import ANSWER, FAILED, REQUEST

from .base import has_perm
from .job_query import IdRange, JobListQuerySet, ScanResult

#: Maximum number of scans per request. Each examines up to ``INDEXED_SCAN_LIMIT`` awaiting jobs.
MAX_SCANS: Final = 3


def can_answer(request: HttpRequest) -> bool:
    """Return whether the user may answer requests, and therefore also reuse or force a decision."""
    return has_perm(request, "signal_job") and has_perm(request, "view_job_payload")


def unanswered_requests() -> QuerySet[Any]:
    """Return the records of approval requests without an outcome, with each request's ID as ``call``.

    This reads only step names. ``approvals.pending()`` also omits requests that have timed out or whose
    enclosing step has finished.
    """
    names = Q()
    for prefix in (ANSWER, FAILED):
        names |= Q(name=Concat(Value(prefix), OuterRef("call"), output_field=TextField()))
    requests: QuerySet[Any] = (
        Step.objects.filter(name__startswith=REQUEST)
        .annotate(call=Substr("name", len(REQUEST) + 1, output_field=TextField()))
        .filter(~Exists(Step.objects.filter(names, job_id=OuterRef("job_id"))))
        .order_by()
    )
    return requests


def find_waiting(*, after: int = 0, limit: int) -> ScanResult:
    """Return the IDs of up to ``limit`` awaiting jobs with an unanswered request, oldest first."""
    jobs = (
        JobListQuerySet.all_jobs()
        .filter_groups(Q(state="awaiting"), lambda group: group.state == "awaiting")
        .exclude(ready_at__lte=conf.clock().now())
        .filter(Exists(unanswered_requests().filter(job_id=OuterRef("pk"))))
    )
    ids: list[int] = []
    for _scan in range(MAX_SCANS):
        result = jobs.scan(IdRange(after=after, ascending=True), limit - len(ids))
        ids += result.ids
        if result.end is None:
            break
        after = result.end
    return ScanResult(ids, has_more=result.has_more, end=result.end)
