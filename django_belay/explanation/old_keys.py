"""Warn about calls without a result whose idempotency key a service may have forgotten. Repeating one could pay twice."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import batched, chain, groupby, starmap
from operator import itemgetter
from typing import Any, Final

from django.db.models import BinaryField, Case, Q, When
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay._api.timezones import to_utc
from django_belay.contract.job import Step as StepRow
from django_belay.failures import list_generations
from django_belay.models import Step
from django_belay.records.old_keys import KEY_LIFETIME, list_old_calls
from django_belay.records.reserved import ABORT, CALL_KEY, FAILED, UNDO

from .facts import JobFacts, starts_with
from .style import Style
from .waits import MAX_LISTED

#: The number of jobs whose records one query reads.
BATCH: Final = 2_000


def find_old_calls(
    jobs: Any, ids: Iterable[int], now: datetime, *, children: bool = False
) -> dict[int, list[str]]:
    """Return the unanswered calls with old keys, by job ID. ``jobs`` is a queryset of all jobs.

    With ``children``, include the descendants that a retry with children runs again.
    """
    found: dict[int, list[str]] = {}
    for batch in batched(ids, BATCH, strict=False):
        if children:
            descendants = chain.from_iterable(list_generations(jobs, *batch))
            found |= find_old_calls(jobs, (job.pk for job in descendants), now)
        for job_id, steps in _read_histories(jobs, batch, now - KEY_LIFETIME):
            if calls := list_old_calls(steps, now):
                found[job_id] = calls
    return found


def _read_histories(jobs: Any, ids: Sequence[int], before: datetime) -> Iterator[tuple[int, list[StepRow]]]:
    """Yield the records of the jobs that have old keys. Only those of keys and compensations have their values."""
    steps = Step.objects.using(jobs.db)
    keys = steps.filter(starts_with((CALL_KEY, UNDO)), job_id__in=ids, inserted_at__lt=before)
    has_value = starts_with((CALL_KEY, ABORT))
    rows = (
        steps.filter(has_value | Q(name__startswith=FAILED) | ~Q(name__startswith="$"))
        .filter(job_id__in=keys.values("job_id"))
        .order_by("job_id", "seq")
        .values_list(
            "job_id",
            "seq",
            "name",
            "inserted_at",
            Case(When(has_value, then="value"), output_field=BinaryField()),
        )
    )
    for job_id, records in groupby(rows, itemgetter(0)):
        yield job_id, list(starmap(to_record, records))


def to_record(job_id: int, seq: int, name: str, at: datetime, value: bytes | None) -> StepRow:
    """Return a record without its cost. A value that was not loaded becomes null."""
    data = bytes(value or b"null")
    return StepRow(
        job_id=job_id, seq=seq, name=name, value=data, usd_micros=0, tokens=0, inserted_at=to_utc(at)
    )


def warn_about_job(facts: JobFacts, style: Style) -> str:
    """Return the warning about a job and the failed descendants that would run with it, or an empty string."""
    job = facts.job
    if job.state == "succeeded" or job.is_erased or facts.now - to_utc(job.inserted_at) < KEY_LIFETIME:
        return ""
    descendants = facts.failed_descendants if job.is_finished or job.state == "paused" else ()
    ids = [job.pk, *(one.pk for one in descendants)]
    return describe_old_calls(find_old_calls(facts.jobs, ids, facts.now), style)


def describe_old_calls(found: Mapping[int, Sequence[str]], style: Style) -> str:
    """Return the warning about the result of ``find_old_calls()``, or an empty string."""
    calls = [(job_id, call) for job_id in sorted(found) for call in found[job_id]]
    if not calls:
        return ""
    labels = [
        style.format(_("{work} in job {name}"), work=style.name(call), name=style.name(str(job_id)))
        for job_id, call in calls[:MAX_LISTED]
    ]
    text = ngettext(
        "{count} call has no result, and its idempotency key is more than a day old: {calls}. Check with the "
        "service first whether it had its effect. A service that has forgotten the key repeats the operation.",
        "{count} calls have no result, and their idempotency keys are more than a day old: {calls}. Check with the "
        "service first whether they had their effect. A service that has forgotten a key repeats the operation.",
        len(calls),
    )
    listed = style.join(", ", [*labels, *(["…"] if len(calls) > MAX_LISTED else [])])
    return style.format(text, count=format_number(len(calls)), calls=listed)
