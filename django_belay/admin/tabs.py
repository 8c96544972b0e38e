"""The counts on the navigation tabs. Every page shows them, so each is one small query."""

from collections.abc import Callable
from typing import Final

from django.db import Error, connections
from django.db.models import Case, OuterRef, Q, Subquery, When

from django_belay import conf
from django_belay._api.formatting import DisplayCount
from django_belay.exceptions import BelayError
from django_belay.explanation.requests import unanswered_requests
from django_belay.models import UNRESOLVED_PARTS, Approval, Failure, Job, ReadOnlyModel

#: Maximum number of jobs that a count examines.
MAX_EXAMINED: Final = 1_000


def _count_failures() -> DisplayCount:
    newest = Job.objects.order_by("-finished_at")
    count = sum(newest.filter(part)[: MAX_EXAMINED + 1].count() for part in UNRESOLVED_PARTS)
    return DisplayCount(min(count, MAX_EXAMINED), has_more=count > MAX_EXAMINED)


def _count_approvals() -> DisplayCount:
    # Without an ordering, PostgreSQL may scan the table instead of the index of awaiting jobs.
    order = ["queue"] if connections[Job.objects.db].vendor == "postgresql" else []
    jobs = Job.objects.filter(state="awaiting").order_by(*order)
    # With Exists(), PostgreSQL may hash all steps instead of looking up those of each job.
    request = Subquery(unanswered_requests().filter(job_id=OuterRef("pk")).values("job_id")[:1])
    waiting = Case(When(~Q(ready_at__lte=conf.clock().now()), then=request))
    ids = list(jobs.values_list(waiting, flat=True)[: MAX_EXAMINED + 1])
    return DisplayCount(sum(pk is not None for pk in ids[:MAX_EXAMINED]), has_more=len(ids) > MAX_EXAMINED)


_COUNTERS: Final[dict[type[ReadOnlyModel], Callable[[], DisplayCount]]] = {
    Failure: _count_failures,
    Approval: _count_approvals,
}


def get_tab_count(model: type[ReadOnlyModel]) -> DisplayCount | None:
    """Return the count for a model's tab, or ``None`` if it has none or the storage is unavailable."""
    try:
        return _COUNTERS[model]() if model in _COUNTERS else None
    except BelayError, Error:
        return None
