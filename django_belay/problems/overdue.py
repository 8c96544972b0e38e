"""Report the jobs whose deadline has passed, but that are frozen or have no worker to cancel them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import DisplayCount
from django_belay.problems.base import Link, Problem, format_name
from django_belay.records.deadlines import get_deadline
from django_belay.storage.base import Storage

MAX_COUNTED: Final = 100


class OverdueKind(NamedTuple):
    """The overdue frozen jobs of one kind. ``latest`` is the last of their deadlines."""

    kind: str
    job_ids: Sequence[int]
    has_more: bool
    latest: datetime | None


def count_overdue(storage: Storage, now: datetime) -> DisplayCount:
    """Count the jobs that a worker would cancel now, because their deadline has passed."""
    count = len(storage.find_overdue(now=now, limit=MAX_COUNTED))
    return DisplayCount(count, has_more=count == MAX_COUNTED)


def find_overdue_frozen(storage: Storage, now: datetime) -> list[OverdueKind]:
    jobs = storage.find_overdue(now=now, frozen=True, limit=MAX_COUNTED)
    by_kind = defaultdict(list)
    for job in jobs:
        by_kind[job.kind].append(job)
    return [
        OverdueKind(kind, [job.id for job in found], len(jobs) == MAX_COUNTED, get_deadline(found[-1].meta))
        for kind, found in sorted(by_kind.items())
    ]


def describe_overdue_frozen(kinds: Sequence[OverdueKind]) -> Iterator[Problem]:
    for item in kinds:
        text = ngettext(
            "%(count)s frozen %(kind)s job has passed its deadline, and is not cancelled automatically. Cancel it, "
            "or unfreeze it with a new deadline.",
            "%(count)s frozen %(kind)s jobs have passed their deadlines, and are not cancelled automatically. Cancel "
            "them, or unfreeze them with a new deadline.",
            len(item.job_ids),
        )
        count = DisplayCount(len(item.job_ids), has_more=item.has_more)
        links = (
            Link(_("View job"), "job_change", (str(item.job_ids[0]),)),
            Link(_("View jobs"), "job_changelist", query={"kind": item.kind, "state": "paused"}),
        )
        message = text % {"count": count, "kind": format_name(item.kind)}
        yield Problem(f"overdue-frozen:{item.kind}", "warning", message, links, last_incident=item.latest)
