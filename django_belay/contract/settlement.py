"""Workflow settlement: release or cancel held jobs as their dependencies finish (§8.3)."""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass

from django_belay.contract.job import Job
from django_belay.contract.state import State


@dataclass(slots=True, kw_only=True, frozen=True)
class Member:
    """A workflow job's state and dependencies. Other SDKs may omit the name, so no job can depend on it."""

    job_id: int
    name: str | None
    state: State
    deps: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()

    @classmethod
    def of(cls, job: Job) -> Member:
        deps, ignore = tuple(job.wf_deps), tuple(job.wf_ignore)
        return cls(job_id=job.id, name=job.wf_name, state=job.state, deps=deps, ignore=ignore)


@dataclass(slots=True, kw_only=True, frozen=True)
class Settlement:
    """The sorted IDs of the held jobs to make ready (``releases``) and to cancel (``dooms``)."""

    releases: tuple[int, ...] = ()
    dooms: tuple[int, ...] = ()


def settle(members: Iterable[Member]) -> Settlement:
    """Return the held jobs in a workflow that should now be released or cancelled.

    A job is released once every dependency has succeeded or finished in a state listed in its ``ignore``. It
    is cancelled ("doomed") if a dependency finishes in any other state, and this cascades to its dependents.
    A deleted dependency neither releases nor cancels a job. If another SDK used a name twice, the newest job
    with that name counts.

    The result does not depend on the order of ``members``. The cost is linear in the number of dependencies.
    """
    ordered = sorted(members, key=lambda member: member.job_id)
    state = {member.name: member.state for member in ordered if member.name is not None}
    held = [member for member in ordered if member.state == "held" and member.deps]
    dooms = _find_doomed(ordered, held, state)
    releases = [
        member.job_id
        for member in held
        if member.job_id not in dooms and all(_satisfies(state.get(dep), member) for dep in member.deps)
    ]
    return Settlement(releases=tuple(sorted(releases)), dooms=tuple(sorted(dooms)))


def _find_doomed(ordered: list[Member], held: list[Member], state: dict[str, State]) -> set[int]:
    """Return the IDs of the held jobs that can no longer run, and mark them cancelled in ``state``.

    If two jobs share a name, cancelling the older job does not affect that name's dependents.
    """
    newest = {member.name: member.job_id for member in ordered}
    dependents: defaultdict[str, list[Member]] = defaultdict(list)
    for member in held:
        for dep in member.deps:
            dependents[dep].append(member)
    dooms: set[int] = set()
    waiting = deque(name for name, value in state.items() if value in ("failed", "cancelled"))
    while waiting:
        finished_name = waiting.popleft()
        for member in dependents[finished_name]:
            if member.job_id not in dooms and not _satisfies(state[finished_name], member):
                dooms.add(member.job_id)
                if member.name is not None and newest[member.name] == member.job_id:
                    state[member.name] = "cancelled"
                    waiting.append(member.name)
    return dooms


def _satisfies(dep_state: State | None, member: Member) -> bool:
    if dep_state == "succeeded":
        return True
    return dep_state in ("failed", "cancelled") and dep_state in member.ignore
