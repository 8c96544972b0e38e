"""Failed and retrying jobs: grouping them by their cause, and finding their failed descendants."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import orjson
from django.db.models import Case, F, Q, When

from django_belay import client, conf
from django_belay._api import reach
from django_belay._api.timezones import to_utc
from django_belay.contract import envelope
from django_belay.contract.actions import Retry
from django_belay.models import CANCELLED_CLEANUP, GAVE_UP, UNRESOLVED_PARTS, Job, Step
from django_belay.queries.last_error import ErrorSummary, LastError
from django_belay.queries.retrying import current_errors
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import CHILD_FAILURES
from django_belay.records.step_history import unwrap
from django_belay.records.wait_record import parse_utc_timestamp
from django_belay.routers import BelayRouter

__all__ = ["FailureGroup", "Failures", "group_failures"]

#: The number of failed jobs, and of retrying jobs, whose errors one call reads.
MAX_JOBS: Final = 2_000
#: Counting stops at this number of retrying jobs in all queues.
MAX_RETRYING: Final = 100_000
#: The number of IDs in one query.
BATCH: Final = 500
#: A search ignores further words.
MAX_WORDS: Final = 20
#: The longest period that a group's trend covers, and the number of parts into which it is divided.
TREND_PERIOD: Final = timedelta(hours=24)
TREND_SLOTS: Final = 24
#: The failures that the engine records without an exception. ``FailureKey`` has the same list.
ERROR_CODES: Final = ("budget_exceeded", "lease_expired")


@dataclass(slots=True, kw_only=True)
class FailureGroup:
    """The jobs of one kind whose last error has the same exception and location.

    Attributes:
        kind: The kind of the jobs.
        exception: The exception class, ``"budget_exceeded"`` or ``"lease_expired"``. It is empty for other
            failures, such as ``ctx.fail()``.
        location: The line of project code that raised the exception or called the code that did, if known.
        failed: The number of failed jobs, including the cancelled ones that count as failures.
        retrying: The number of jobs that wait for a retry.
        dismissed: How many of the failed jobs are dismissed, if those are included.
        first_seen: When one of these jobs first failed with this exception.
        last_seen: When one of these jobs last failed.
        sample_id: The ID of the job that failed last, among those that match the search.
        trend: How many of the jobs last failed in each of 24 equal parts of ``Failures.period``, oldest first.
    """

    kind: str
    exception: str
    location: str
    failed: int = 0
    retrying: int = 0
    dismissed: int = 0
    first_seen: datetime
    last_seen: datetime
    sample_id: int
    trend: list[int] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class Failures:
    """The result of ``group_failures()``.

    Attributes:
        groups: The groups, largest first.
        older: If only some failed jobs were read, the value of ``before`` that reads the next ones.
        more_retrying: Whether only some retrying jobs were read.
        period: The time up to now, or up to ``before``, that trends cover: 24 hours, or less if ``older`` is later.
    """

    groups: list[FailureGroup] = field(default_factory=list)
    older: datetime | None = None
    more_retrying: bool = False
    period: timedelta = TREND_PERIOD


def group_failures(
    *,
    queue: str | None = None,
    kind: str | None = None,
    before: datetime | None = None,
    by_error: bool = True,
    search: str = "",
    include_dismissed: bool = False,
) -> Failures:
    """Group the 2,000 unresolved jobs that failed last and the newest 2,000 retrying jobs.

    Args:
        queue: Only jobs in this queue.
        kind: Only jobs of this kind.
        before: Only failed jobs that finished at or before this time.
        by_error: Whether to group by exception and location as well as by kind.
        search: Only groups with a job that has each of these words, in any case, in its kind or, with
            ``by_error``, in its exception, location or message. Kinds are also searched among older jobs.
        include_dismissed: Whether to include dismissed and expected failures.
    """
    filters = {name: value for name, value in {"queue": queue, "kind": kind}.items() if value is not None}
    jobs = (
        reach.narrow_queryset(stored_jobs())
        .filter(**filters)
        .annotate(summary=ErrorSummary(current_errors()))
        .annotate(mark=Case(When(state="cancelled", then=LastError("errors", part="dismissed"))))
    )
    # If finished_at were selected by name, the query would sort by its clamped value, which has no index.
    jobs = jobs.values_list("pk", "kind", "state", F("finished_at"), "inserted_at", "summary", "mark")
    parts = (Q(state="failed"), CANCELLED_CLEANUP, GAVE_UP) if include_dismissed else UNRESOLVED_PARTS
    sources = [jobs.filter(part).order_by("-finished_at") for part in parts]
    before = to_utc(before)
    finished = Q(finished_at__isnull=False) if before is None else Q(finished_at__lte=before)
    failed = [row for newest in sources for row in newest.filter(finished)[: MAX_JOBS + 1]]
    failed.sort(key=lambda row: to_utc(row[3]), reverse=True)
    retrying = list(jobs.retrying().order_by("-pk")[: MAX_JOBS + 1]) if before is None else []
    rows, words = failed[:MAX_JOBS] + retrying[:MAX_JOBS], search.casefold().split()[:MAX_WORDS]
    older = to_utc(failed[MAX_JOBS][3]) if len(failed) > MAX_JOBS else None
    for newest in sources if older and words else ():
        in_kind = (Q(kind__icontains=word) for word in words)
        # The index alone can answer the subquery, which may have to pass over every failed job.
        rows += jobs.filter(pk__in=newest.filter(*in_kind, finished_at__lte=older).values("pk")[:MAX_JOBS])

    by_cause: defaultdict[tuple[str, str, str], list[_Failure]] = defaultdict(list)
    for row in {row[0]: row for row in rows}.values():
        failure = _read_failure(row, by_error=by_error)
        by_cause[failure.cause].append(failure)
    end = before or conf.clock().now()
    # The trend must not show a time whose failures were not read as a time without failures.
    period = min(TREND_PERIOD, max(end - older, timedelta(seconds=1))) if older else TREND_PERIOD
    groups = [
        _build_group(members, matches, end, period)
        for members in by_cause.values()
        if (matches := [member for member in members if all(word in member.text for word in words)])
    ]
    groups.sort(key=lambda group: (group.failed + group.retrying, group.last_seen), reverse=True)
    return Failures(groups=groups, older=older, more_retrying=len(retrying) > MAX_JOBS, period=period)


class _Failure(NamedTuple):
    """The last error of one job. ``text`` is what a search may match."""

    job_id: int
    cause: tuple[str, str, str]
    text: str
    is_final: bool
    is_dismissed: bool
    first: datetime
    last: datetime


def _read_failure(row: tuple[Any, ...], *, by_error: bool) -> _Failure:
    job_id, kind, state, finished_at, inserted_at, summary, mark = row
    error_type, message, location, at, dismissed, first_type, first_at = orjson.loads(summary)
    exception = error_type or (message if message in ERROR_CODES else "")
    cause = (kind, str(exception), str(location or "")) if by_error else (kind, "", "")
    text = " ".join((*cause, str(message or ""))) if by_error else kind
    last = parse_utc_timestamp(at) or to_utc(finished_at or inserted_at)
    first = (parse_utc_timestamp(first_at) if first_type == error_type else None) or last
    is_final = state in ("failed", "cancelled")
    is_dismissed = is_final and (dismissed is True or bool(mark))
    return _Failure(job_id, cause, text.casefold(), is_final, is_dismissed, first, last)


def _build_group(
    members: Sequence[_Failure], matches: Sequence[_Failure], end: datetime, period: timedelta
) -> FailureGroup:
    kind, exception, location = members[0].cause
    # A worker's clock may be slightly ahead, so a future time counts as the present.
    ages = Counter(int(max(end - member.last, timedelta(0)) / period * TREND_SLOTS) for member in members)
    return FailureGroup(
        kind=kind,
        exception=exception,
        location=location,
        failed=sum(member.is_final for member in members),
        retrying=sum(not member.is_final for member in members),
        dismissed=sum(member.is_dismissed for member in members),
        first_seen=min(member.first for member in members),
        last_seen=max(member.last for member in members),
        sample_id=max(matches, key=lambda member: member.last).job_id,
        trend=[ages[age] for age in reversed(range(TREND_SLOTS))],
    )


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


def list_generations(jobs: Any, *job_ids: int, limit: int | None = None) -> list[list[Job]]:
    """Return the jobs' failed and cancelled children, then theirs, and so on, with about ``limit`` jobs in all.

    A child is omitted if its parent has continued after its failure, because the parent never reads another outcome.
    """
    generations: list[list[Job]] = []
    parent_ids, seen = list(job_ids), set(job_ids)
    while limit is None or len(seen) <= limit:
        children = [child for child in _read_children(jobs, parent_ids, limit) if child.pk not in seen]
        if not children:
            break
        generations.append(children)
        parent_ids = [child.pk for child in children]
        seen.update(parent_ids)
    return generations


def _read_children(jobs: Any, parent_ids: Sequence[int], limit: int | None) -> Iterator[Job]:
    for start in range(0, len(parent_ids), BATCH):
        ids = parent_ids[start : start + BATCH]
        records = Step.objects.using(jobs.db).filter(job_id__in=ids, name__startswith=CHILD_FAILURES)
        handled = {pk for value in records.values_list("value", flat=True) for pk in read_failed_ids(value)}
        children = jobs.filter(parent_id__in=ids, state__in=Retry.states).defer("input", "result")
        # Failed jobs come first, because their failure may have cancelled the others.
        children = children.order_by("-state", "pk")[: limit and limit + len(handled)]
        yield from (child for child in children if get_first_id(child) not in handled)


def read_failed_ids(value: bytes | memoryview | None) -> list[int]:
    """Return the IDs in a ``CHILD_FAILURES`` record. An erased one has none."""
    outcomes = unwrap(envelope.decode_or_opaque(None if value is None else bytes(value)))
    return [outcome["job_id"] for outcome in outcomes] if isinstance(outcomes, list) else []
