"""Finding the jobs that wait for an approval, in bounded time."""

from typing import Final

from django.db.models import Exists, OuterRef, Q
from django.http import HttpRequest

from django_belay import conf
from django_belay.explanation.requests import unanswered_requests

from .base import has_perm
from .job_query import IdRange, JobListQuerySet, ScanResult

#: Maximum number of scans per request. Each examines up to ``INDEXED_SCAN_LIMIT`` awaiting jobs.
MAX_SCANS: Final = 3


def can_answer(request: HttpRequest) -> bool:
    """Return whether the user may answer requests, and therefore also reuse or force a decision."""
    return has_perm(request, "signal_job") and has_perm(request, "view_job_payload")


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
