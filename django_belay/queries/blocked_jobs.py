"""Find the jobs that wait for jobs that a mismatch or an accident has frozen."""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from django.db.models import Count

from django_belay.contract.outcome import MISMATCH_SCOPE
from django_belay.queries.last_error import ColumnFunc
from django_belay.records.lines import successor_key
from django_belay.records.unfreezing import has_accident

#: The most frozen jobs to read, and the most members of their workflows.
MAX_EXAMINED: Final = 5_000


class SerialKey(ColumnFunc):
    """The serial key in a job's ``meta``, or null."""

    postgresql = "(%(expressions)s ->> '$serial')"
    sqlite = """json_extract(%(expressions)s, '$."$serial"')"""


class SerialHold(ColumnFunc):
    """A true value if an accident freezes a job in order to keep its turn, or null."""

    postgresql = "(%(expressions)s ->> '$serial_hold')"
    sqlite = """json_extract(%(expressions)s, '$."$serial_hold"')"""


class FrozenJob(NamedTuple):
    kind: str
    await_scope: str
    parent_id: int | None
    workflow_id: str | None
    wf_name: str | None
    serial_key: str | None
    unique_key: str | None


class HeldUp(NamedTuple):
    """The numbers of waiting parents, dependent workflow members, later serial jobs and newer calls."""

    parents: int = 0
    members: int = 0
    serial: int = 0
    calls: int = 0


def is_mismatched(job: Any) -> bool:
    """Return whether a mismatch or an accident has frozen a model instance or a row."""
    return job.state == "paused" and (job.await_scope or "").startswith(MISMATCH_SCOPE)


def is_frozen_by_accident(job: Any) -> bool:
    """Return whether an accident has frozen a model instance or a row."""
    return is_mismatched(job) and has_accident(job)


def count_held_up(jobs: Any, frozen: Any) -> dict[tuple[str, str], HeldUp]:
    """Return whom the jobs of the queryset ``frozen`` hold up, by their kind and ``await_scope``.

    ``jobs`` is a queryset of all jobs. This takes at most five queries.
    """
    columns = ("kind", "await_scope", "parent_id", "workflow_id", "wf_name", SerialKey("meta"), "unique_key")
    rows = [FrozenJob(*row) for row in frozen.order_by().values_list(*columns)[:MAX_EXAMINED]]
    jobs = jobs.order_by()
    parents = jobs.awaiting().filter(pk__in={row.parent_id for row in rows} - {None})
    waiting = set(parents.values_list("pk", flat=True))
    lines = (
        jobs.held().annotate(key=SerialKey("meta")).filter(key__in={row.serial_key for row in rows} - {None})
    )
    lengths = Counter(dict(lines.values_list("key").annotate(Count("pk"))))
    keys = {successor_key(row.unique_key) for row in rows if row.unique_key and not row.parent_id}
    awaited = set(jobs.held().filter(unique_key__in=keys).values_list("unique_key", flat=True))
    dependents = _read_dependents(jobs, {row.workflow_id for row in rows} - {None})
    groups: defaultdict[tuple[str, str], list[FrozenJob]] = defaultdict(list)
    for row in rows:
        groups[row.kind, row.await_scope].append(row)
    return {
        key: HeldUp(
            parents=len(waiting.intersection(row.parent_id for row in group)),
            members=_count_dependents(dependents, group),
            serial=sum(lengths[row.serial_key] for row in group),
            calls=sum(successor_key(row.unique_key or "") in awaited for row in group),
        )
        for key, group in groups.items()
    }


_Member = tuple[str | None, str | None]


def _read_dependents(jobs: Any, workflow_ids: Collection[str | None]) -> dict[_Member, list[_Member]]:
    """Return the held members that depend on each member, all by workflow ID and name."""
    held = jobs.held().filter(workflow_id__in=workflow_ids).values_list("workflow_id", "wf_name", "wf_deps")
    dependents: defaultdict[_Member, list[_Member]] = defaultdict(list)
    for workflow_id, name, dependencies in held[:MAX_EXAMINED]:
        for dependency in dependencies:
            dependents[workflow_id, dependency].append((workflow_id, name))
    return dependents


def _count_dependents(dependents: dict[_Member, list[_Member]], group: Sequence[FrozenJob]) -> int:
    pending: list[_Member] = [(row.workflow_id, row.wf_name) for row in group]
    found: set[_Member] = set()
    while pending:
        new = set(dependents.get(pending.pop(), ())) - found
        found |= new
        pending += new
    return len(found)
