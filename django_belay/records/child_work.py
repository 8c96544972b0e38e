"""Decide what an aborted job's descendants leave behind, and describe it as missed undos.

A job's cleanup stops the children that it has waited for, but never undoes one that has succeeded. A spawn is
*covered* if it was made inside a step whose undo applies or was withdrawn. That undo answers for the work of all the jobs
below it, so only those that are unfinished are reported.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.outcome import WITH_PARENT
from django_belay.contract.state import State, is_terminal
from django_belay.records.cleanup import CLEANUP_STARTS
from django_belay.records.compensations import (
    DECLARED,
    find_undone_step,
    get_step_name,
    list_compensations,
    list_declarations,
    list_work_to_undo,
)
from django_belay.records.reports import Report
from django_belay.records.reserved import CALLED, CHILDREN_WAIT, ERASED_STEP, SHARING, SPAWN, SPAWN_INPUT
from django_belay.records.shared_compensations import find_holders
from django_belay.records.step_history import read_header, read_value

#: The prefix of the spawns that a job has waited for, where no other record says so.
WAITED_FOR: Final = SHARING + "awaited:"
#: The record of a job whose descendant has returned with work to undo, so that a sweeper looks at its abort.
HAS_CHILD_WORK: Final = SHARING + "child_work"
#: The prefix under which a cleanup job notes each frozen descendant, or failed cleanup job, that it has waited for.
SPARED: Final = SHARING + "spared:"
#: The key in the value of a ``SPAWN_INPUT`` record that is true for ``ctx.map_children()``.
AWAITED_KEY: Final = "awaited"
#: The most jobs, and the most undos, that a report names.
MAX_NAMED: Final = 5
_CURE: Final = (
    "To have such work undone, start the child jobs inside a step that has an undo and undo_unfinished=True."
)


class Ended(Protocol):
    """A job's row or its outcome."""

    @property
    def state(self) -> State: ...

    @property
    def errors(self) -> JSON: ...


class Spawn(NamedTuple):
    """A spawn in a job's history. It has no ``ids`` if it was interrupted, or if another SDK recorded it."""

    name: str
    ids: Sequence[int] | None
    is_covered: bool


def list_spawns(steps: Sequence[Step]) -> list[Spawn]:
    """Return the spawns and ``ctx.call()`` calls that a job has begun."""
    parents: dict[str, tuple[str, ...]] = {}
    ids: dict[str, Sequence[int] | None] = {}
    for step in steps:
        if step.name.startswith(SPAWN):
            value = envelope.decode_or_opaque(step.value)
            ids[step.name.removeprefix(SPAWN)] = value if isinstance(value, list) else None
        elif prefix := next(filter(step.name.startswith, (CALLED, SPAWN_INPUT)), None):
            name, header = step.name.removeprefix(prefix), read_header(step)
            parents[name] = header.parents if header else ()
            ids.setdefault(name, None)
    covering = _list_covering_steps(steps) if any(parents.values()) else set()
    return [Spawn(name, ids[name], not covering.isdisjoint(parents.get(name, ()))) for name in ids]


def list_awaited_spawns(steps: Iterable[Step]) -> set[str]:
    """Return the names of the spawns that a job had waited for, or was about to, before any cleanup started."""
    names = set()
    for step in takewhile(lambda step: step.name not in CLEANUP_STARTS, steps):
        if prefix := next(filter(step.name.startswith, (CALLED, WAITED_FOR)), None):
            names.add(step.name.removeprefix(prefix))
        elif step.name.startswith(CHILDREN_WAIT):
            names.update(read_spawns(step))
        elif step.name.startswith(SPAWN_INPUT):
            value = read_value(step)
            if isinstance(value, dict) and value.get(AWAITED_KEY):
                names.add(step.name.removeprefix(SPAWN_INPUT))
    return names


def read_spawns(step: Step | None) -> list[str]:
    """Return the spawns that a ``CHILDREN_WAIT`` record names."""
    value = None if step is None else envelope.decode_or_opaque(step.value)
    spawns = value.get("spawns") if isinstance(value, dict) else None
    return [name for name in spawns if isinstance(name, str)] if isinstance(spawns, list) else []


def is_cancelled_with_parent(job: Ended) -> bool:
    """Return whether a job was cancelled only because an ancestor was aborted, so that its retry resumes the job."""
    match job.state, job.errors:
        case "cancelled", [*_, dict(entry)]:
            return entry.get(WITH_PARENT) is True
    return False


def report_stuck_jobs(jobs: Sequence[Job], *, may_be_replaced: bool) -> list[Report]:
    """Say which frozen jobs and failed cleanup jobs keep a job's compensations from starting."""
    texts = []
    if frozen := [f"{job.id} ({job.kind})" for job in jobs if job.state == "paused"]:
        texts.append(
            f"Its compensations wait for these frozen jobs below it: {_abridge(frozen)}. Cancel such a job to undo "
            "its work, or unfreeze it to let it continue first. To keep all the work, retry this job as well."
        )
        if may_be_replaced:
            texts[-1] += (
                " If a newer call is waiting to replace this work, cancel that call first, or it will cancel "
                "whatever you resume."
            )
    if failed := [str(job.id) for job in jobs if job.state != "paused"]:
        texts.append(
            f"Its compensations wait for the failed cleanup jobs of its child jobs: {_abridge(failed)}. Retry "
            "such a job, or undo the work by hand and dismiss it."
        )
    return [Report(is_warning=True, text=text) for text in texts]


def _list_covering_steps(steps: Sequence[Step]) -> set[str | None]:
    withdrawn = [step for step, is_withdrawn in list_declarations(steps).values() if is_withdrawn]
    return {find_undone_step(step.name) for step in (*list_compensations(steps), *withdrawn)}


@dataclass(slots=True)
class ChildWork:
    """What the descendants of one job leave behind. Each dictionary maps job IDs to kinds.

    Attributes:
        staying: The finished jobs with compensations that no cleanup job runs.
        undos: The step names of those compensations.
        deleted: The IDs of the jobs that were pruned, and so cannot be examined.
        error: The class of the error that ended the search early, if any.
    """

    unfinished: dict[int, str] = field(default_factory=dict)
    staying: dict[int, str] = field(default_factory=dict)
    undos: set[str] = field(default_factory=set)
    deleted: set[int] = field(default_factory=set)
    error: str | None = None

    def add(self, job: Job, steps: Sequence[Step], *, is_covered: bool) -> None:
        if not is_terminal(job.state):
            self.unfinished[job.id] = job.kind
        elif not is_covered and (names := _list_staying(job, steps)):
            self.staying[job.id] = job.kind
            self.undos.update(names)

    def describe(self) -> list[Report]:
        return [Report(is_warning=True, text=text) for text in self._describe()]

    def describe_staying(self) -> list[Report]:
        return ChildWork(staying=self.staying, undos=self.undos).describe()

    def _describe(self) -> Iterator[str]:
        if self.unfinished:
            yield (
                f"Its compensations started before {_name_jobs(self.unfinished)} had finished. Check what was "
                "delivered since, and cancel what is still unfinished. To also stop the child jobs that a job "
                "has not waited for, cancel it with tree=True."
            )
        if self.staying:
            undos = _abridge(map(repr, sorted(self.undos)))
            yield (
                f"The work of {_name_jobs(self.staying)} stays, because a parent's cleanup does not run a child's "
                f"undos ({undos}). If that work must not stay, undo it by hand. {_CURE}"
            )
        if self.deleted:
            yield (
                f"Some child jobs ({_abridge(map(str, sorted(self.deleted)))}) had been deleted when its "
                f"compensations started. Check whether they left work to undo. {_CURE}"
            )
        if self.error:
            yield f"Its child jobs could not be read ({self.error}). Check whether they left work to undo."


def has_erased_undos(steps: Sequence[Step]) -> bool:
    """Return whether a job is erased and had declared an undo. Erasing hides whether it was withdrawn."""
    names = {step.name for step in steps}
    return DECLARED in names and any(name.startswith(ERASED_STEP) for name in names)


def _list_staying(job: Job, steps: Sequence[Step]) -> list[str]:
    """Return the names of a finished job's undos that will not run. An aborted job runs all that no fork holds."""
    if job.state != "succeeded":
        return list(map(get_step_name, find_holders(job.id, steps)))
    if has_erased_undos(steps):
        return ["(erased)"]  # Erasing has renamed its undos.
    return [get_step_name(step.name) for step in list_work_to_undo(steps)]


def _name_jobs(kinds: dict[int, str]) -> str:
    listed = _abridge(f"{job_id} ({kind})" for job_id, kind in sorted(kinds.items()))
    return f"child job {listed}" if len(kinds) == 1 else f"child jobs {listed}"


def _abridge(names: Iterable[str]) -> str:
    listed = list(names)
    more = f" and {len(listed) - MAX_NAMED:,} more" if len(listed) > MAX_NAMED else ""
    return ", ".join(listed[:MAX_NAMED]) + more
