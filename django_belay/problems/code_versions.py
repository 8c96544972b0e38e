"""Tell from step histories whether jobs have run under two versions of the code, so that a rollback cannot suit all."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from django.db.models import Subquery, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Exact

from django_belay.contract.outcome import DIFFERENCE
from django_belay.models import Step
from django_belay.records.fork import get_point

#: The most jobs to compare with, newest first, and the most records to read of them.
MAX_COMPARED: Final = 50
MAX_RECORDS: Final = 10_000


class OtherPath(NamedTuple):
    """A job that made other calls than a frozen one. Unless it has the same input, it may only be on another branch."""

    job_id: int
    has_same_input: bool


def find_other_path(jobs: Any, frozen: Any) -> OtherPath | None:
    """Return an unfinished job whose calls first differ from a frozen job's where the mismatch was found.

    The frozen job's difference must name its own call there. After a ``StepMismatch``, it must also name the other
    job's, which is then the call that the code tried to make. ``jobs`` is a queryset of all jobs.
    """
    others = jobs.incomplete().filter(queue__in=[frozen.queue], kind=frozen.kind, started_at__isnull=False)
    others = others.exclude(await_scope=frozen.await_scope).order_by("-pk")
    ids = list(others.values_list("pk", flat=True)[:MAX_COMPARED])
    if not ids:
        return None
    own_calls = _read_calls(jobs.db, [frozen.pk])[frozen.pk]
    difference, is_step_mismatch = _read_mismatch(frozen)
    found = []
    for job_id, calls in _read_calls(jobs.db, ids).items():
        pairs = zip(own_calls, calls, strict=False)
        own, other = next(((own, other) for own, other in pairs if own != other), (None, None))
        if own and repr(own) in difference and (repr(other) in difference or not is_step_mismatch):
            found.append(job_id)
    if not found:
        return None
    text = Cast("input", TextField())
    own_input = Subquery(jobs.filter(pk=frozen.pk).order_by().values(text=text))
    twin_id = (
        jobs.filter(Exact(text, own_input), pk__in=found).order_by("pk").values_list("pk", flat=True).last()
    )
    return OtherPath(twin_id or found[0], has_same_input=twin_id is not None)


def _read_mismatch(job: Any) -> tuple[str, bool]:
    """Return a frozen job's difference, and whether its error is a ``StepMismatch``."""
    match job.errors:
        case [*_, dict(entry)]:
            return str(entry.get(DIFFERENCE, "")), str(entry.get("type")).rpartition(".")[2] == "StepMismatch"
    return "", False


def _read_calls(alias: str, job_ids: Iterable[int]) -> defaultdict[int, dict[str, None]]:
    """Return the names of each job's calls, in order."""
    steps = Step.objects.using(alias).filter(job_id__in=job_ids).order_by("-job_id", "seq")
    calls: defaultdict[int, dict[str, None]] = defaultdict(dict)
    for job_id, record in steps.values_list("job_id", "name")[:MAX_RECORDS]:
        if call := get_point(record):
            calls[job_id][call] = None
    return calls
