"""Validate a workflow's dependency graph and sort its members (§8.3)."""

import difflib
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from typing import Final

from django_belay.contract.job import NewJob
from django_belay.contract.refusals import recurring
from django_belay.contract.settlement import Member, settle
from django_belay.contract.state import State
from django_belay.contract.transition import retried_state
from django_belay.exceptions import InvalidWorkflow

#: The dependency states that a member can tolerate by listing them in ``wf_ignore``.
IGNORABLE: Final[tuple[str, ...]] = ("failed", "cancelled")

#: The maximum number of names listed in the error message for a dependency cycle.
_MAX_CYCLE_NAMES: Final = 20


def check_ignore(name: str, ignore: Collection[str]) -> tuple[str, ...]:
    """Return a member's ``ignore`` states in canonical order. Raise ``InvalidWorkflow`` for other values."""
    states = (ignore,) if isinstance(ignore, str) else tuple(ignore)
    unknown = [value for value in states if value not in IGNORABLE]
    if unknown:
        raise recurring(
            InvalidWorkflow(
                f"Workflow member {name!r} cannot ignore {unknown[0]!r}. Use 'failed' or 'cancelled'."
            )
        )
    return tuple(value for value in IGNORABLE if value in states)


def topological_order(deps: Mapping[str, Iterable[str]]) -> list[str]:
    """Sort member names so that each follows its dependencies, breaking ties by their order in ``deps``.

    Raises:
        InvalidWorkflow: A dependency is not a member, or the dependencies form a cycle.
    """
    # Add all members before any dependencies, because the sorter breaks ties by insertion order.
    sorter: TopologicalSorter[str] = TopologicalSorter(dict.fromkeys(deps, ()))
    for name, dependencies in deps.items():
        for dep in dependencies:
            if dep not in deps:
                raise recurring(InvalidWorkflow(_describe_unknown_dependency(name, dep, deps)))
            sorter.add(name, dep)
    try:
        return list(sorter.static_order())
    except CycleError as error:
        # Reverse the cycle so that each member is followed by its dependency.
        raise recurring(InvalidWorkflow(_describe_cycle(error.args[1][::-1]))) from None


def _describe_unknown_dependency(name: str, dep: str, members: Collection[str]) -> str:
    matches = difflib.get_close_matches(dep, members, n=1)
    hint = f"Did you mean {matches[0]!r}?" if matches else "Add it, or remove the dependency."
    return f"Workflow member {name!r} depends on {dep!r}, which is not in the workflow. {hint}"


def _describe_cycle(cycle: list[str]) -> str:
    if len(cycle) > _MAX_CYCLE_NAMES:
        cycle = [*cycle[:_MAX_CYCLE_NAMES], f"… {len(cycle) - _MAX_CYCLE_NAMES} more"]
    return f"The workflow has a dependency cycle: {' → '.join(cycle)}. Remove one of these dependencies."


def duplicate_workflow_error(workflow_id: str) -> InvalidWorkflow:
    """Return the error for a workflow whose ID is already in use."""
    return InvalidWorkflow(
        f"Workflow {workflow_id!r} already exists. Use a different ID, or omit it to generate one."
    )


def duplicate_member_error(member: NewJob, holder_id: int, state: State) -> InvalidWorkflow:
    """Return the error for a workflow member whose unique key is held by a job outside the workflow.

    Skipping the member could leave the workflow unable to finish, and inserting it would break uniqueness.
    """
    return InvalidWorkflow(
        f"The workflow was not enqueued because the unique key {member.unique_key!r} of member "
        f"{member.wf_name!r} is held by job {holder_id} ({state}), which is outside the workflow. "
        "Wait for that job, or remove the member's unique option."
    )


def retriable(members: Iterable[Member], wanted: Collection[int]) -> list[int]:
    """Return the job IDs in ``wanted`` that can run if all of them are retried, dependencies first (§8.6).

    Omit jobs that would immediately be cancelled again because an unsuccessful dependency is not retried.
    """
    after_retry = [
        replace(member, state=retried_state(has_deps=bool(member.deps)))
        if member.job_id in wanted
        else member
        for member in members
    ]
    dooms = set(settle(after_retry).dooms)
    chosen = [member for member in after_retry if member.job_id in wanted and member.job_id not in dooms]
    return dependencies_first(chosen)


def dependencies_first(members: Collection[Member]) -> list[int]:
    """Return the members' job IDs, ordered so that each job follows its dependencies."""
    deps = {member.name: member.deps for member in members if member.name is not None}
    rank: dict[str | None, int] = {}
    with suppress(InvalidWorkflow):  # A workflow from another SDK may contain a cycle. Fall back to ID order.
        order = topological_order({name: [dep for dep in deps[name] if dep in deps] for name in deps})
        rank = {name: position for position, name in enumerate(order)}
    ordered = sorted(members, key=lambda member: (rank.get(member.name, 0), member.job_id))
    return [member.job_id for member in ordered]
