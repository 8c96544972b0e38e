"""Report each aborted job whose compensations may have missed some of its work."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from django_belay._api.timezones import to_utc
from django_belay.failures import stored_jobs
from django_belay.models import Signal
from django_belay.queries.last_error import LastError
from django_belay.queries.retrying import IsMarked
from django_belay.records.reports import Report, decode_reports
from django_belay.records.reserved import MISSED_UNDOS_SCOPE

#: The number of jobs to read, and the number of each kind that get a problem of their own.
MAX_EXAMINED: Final = 5_000
MAX_LISTED: Final = 10


class MissedUndo(NamedTuple):
    job_id: int
    state: str
    text: str


class KindMissedUndos(NamedTuple):
    """The missed undos of a kind's oldest jobs, and the number of its other jobs that have one."""

    kind: str
    listed: Sequence[MissedUndo]
    others: int
    has_more: bool
    last_aborted: datetime | None = None


def find_missed_undos() -> list[KindMissedUndos]:
    """Return the missed undos of the jobs that have neither succeeded since nor been dismissed."""
    jobs = stored_jobs().filter(IsMarked("pk", scope=MISSED_UNDOS_SCOPE)).exclude(state="succeeded")
    jobs = jobs.alias(dismissed=LastError("errors", part="dismissed")).filter(dismissed="")
    rows = list(jobs.order_by("pk").values_list("kind", "pk", "state", "finished_at")[:MAX_EXAMINED])
    kinds: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
    last_aborted: dict[str, datetime] = {}
    for kind, job_id, state, finished_at in rows:
        kinds[kind].append((job_id, state))
        if aborted_at := to_utc(finished_at):
            last_aborted[kind] = max(aborted_at, last_aborted.get(kind, aborted_at))
    names = [str(job_id) for found in kinds.values() for job_id, _ in found[:MAX_LISTED]]
    signals = Signal.objects.using(jobs.db).filter(scope=MISSED_UNDOS_SCOPE, name__in=names)
    reports = {name: decode_reports(payload) for name, payload in signals.values_list("name", "payload")}
    has_more = len(rows) == MAX_EXAMINED
    return [
        KindMissedUndos(
            kind,
            list(_describe(found[:MAX_LISTED], reports)),
            len(found[MAX_LISTED:]),
            has_more,
            last_aborted.get(kind),
        )
        for kind, found in sorted(kinds.items())
    ]


def _describe(
    jobs: Sequence[tuple[int, str]], reports: Mapping[str, Sequence[Report]]
) -> Iterator[MissedUndo]:
    for job_id, state in jobs:
        if found := reports.get(str(job_id)):
            yield MissedUndo(job_id, state, " ".join(report.text for report in found))
