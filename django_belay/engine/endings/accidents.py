"""Tell a *decision* from an *accident*, which must not undo a job's work.

Compensations run once a job is failed or cancelled, so it may fail only by a decision: an error for which
``is_decision()`` is true, or one that its ``UNDONE`` record says its handler has decided on. ``decide()`` applies this.
"""

import re
from collections.abc import Container, Iterable, Iterator, Mapping

from django_belay.contract import envelope
from django_belay.contract.error_entry import IN_HANDLER, list_leaves
from django_belay.contract.job import JSON, Step
from django_belay.contract.outcome import DECISION
from django_belay.engine.endings.outcomes import primary_exception
from django_belay.engine.run import Halt
from django_belay.exceptions import (
    BudgetExceeded,
    BudgetStop,
    ChildrenFailed,
    Fail,
    JobCancelled,
    JobError,
    SignalTimeout,
)
from django_belay.records.reserved import CLEANUP, SPAWN
from django_belay.records.unfreezing import CHILD_ACCIDENT, get_handler_step, is_rerun_refused
from django_belay.registry import JobDefinition, JobOptions

#: A job's records by name.
Records = Mapping[str, Step]

# The name of a ``ctx.step()`` call or of a task can contain data, so only that of a ``@step`` function is used.
_STEP_FUNCTION = re.compile(r"(?:.*/)?([\w.]+)#[0-9]+")
_CLASS_PATH = re.compile(r"[\w.<>]+")
LEASE_EXPIRED = "lease_expired"
ENGINE_ERROR = "Its worker had an internal error, which is in the worker's log."


def is_decision(error: BaseException, options: JobOptions, child_ids: Container[int] = ()) -> bool:
    """Return whether a job's code or options chose to fail it with this error. In a group, one such error is enough."""
    error = primary_exception(error)
    if isinstance(error, Fail | BudgetStop):
        return not isinstance(error, Halt)
    leaves = list_leaves(error)
    if any(isinstance(one, (SignalTimeout, *options.give_up_on)) for one in (error, *leaves)):
        return True
    return any(map(has_ended_by_decision, iter_failed_children(error, child_ids)))


def has_ended_by_decision(child: JobError) -> bool:
    """Return whether a child job is known to have ended by a decision. Earlier releases and other SDKs don't say."""
    if isinstance(child, JobCancelled | BudgetExceeded):
        return True
    return any(entry.get(DECISION) is True for entry in child.errors[-1:])


def has_child_without_rerun(error: BaseException, child_ids: Container[int]) -> bool:
    return any(is_rerun_refused(child.errors) for child in iter_failed_children(error, child_ids))


def list_handler_steps(error: BaseException, child_ids: Container[int]) -> list[str]:
    """Return the steps that the failed child jobs in an error called while handling their own."""
    values = (get_handler_step(child.errors) for child in iter_failed_children(error, child_ids))
    return [name for value in values if value for name in value.split(", ")]


def join_handler_steps(calls: Iterable[str]) -> str:
    """Return the value of ``HANDLER_STEP``. Without positions, it is the same for all jobs with the same handler."""
    names = (re.sub("#[0-9]+$", "", call.removeprefix(SPAWN)).rpartition("/")[2] for call in calls)
    return ", ".join(dict.fromkeys(names))


def may_apply(kind: str, definition: JobDefinition | None, *, may_freeze: bool) -> bool:
    """Return whether a job or one of its ancestors may be frozen by an accident. This reads nothing.

    Args:
        may_freeze: Whether that may happen despite ``freeze_on_error``, as for a child job or one that holds its turn.
    """
    if kind.startswith(CLEANUP):  # It has no compensations.
        return False
    if definition is None:
        return True
    if definition.extension:  # Celery has already reported the failure.
        return False
    return definition.options.freeze_on_error or may_freeze


def list_child_ids(records: Records) -> set[int]:
    spawns = (
        envelope.decode_or_opaque(step.value) for name, step in records.items() if name.startswith(SPAWN)
    )
    return {pk for ids in spawns if isinstance(ids, list) for pk in ids if isinstance(pk, int)}


def iter_failed_children(error: BaseException, child_ids: Container[int]) -> Iterator[JobError]:
    for one in list_leaves(error):
        if isinstance(one, ChildrenFailed):
            yield from one.failures
        elif isinstance(one, JobError) and one.job_id in child_ids:
            yield one


def describe_accident(
    entry: Mapping[str, JSON], error: BaseException | None, child_ids: Container[int]
) -> str:
    """Say what happened. This groups frozen jobs and appears in alerts, so it has no message or other data."""
    if error is None:
        if entry["error"] == LEASE_EXPIRED:
            return "Its worker stopped or lost the lease during its last attempt."
        return "A worker could not start it, or could not store its outcome."
    error = primary_exception(error)
    if isinstance(error, Halt):
        return error.summary
    causes = [_name_cause(child) for child in iter_failed_children(error, child_ids)]
    if causes:
        return f"{CHILD_ACCIDENT} {min(causes)}."
    name = min(type(one).__name__ for one in list_leaves(error))
    steps = filter(None, map(_STEP_FUNCTION.fullmatch, reversed(entry.get("steps", ()))))
    step = None if isinstance(error, BaseExceptionGroup) else next(steps, None)
    if step and IN_HANDLER in entry:
        return f"It raised {name} while handling an error of step {step[1]!r}."
    return f"Step {step[1]!r} raised {name}." if step else f"It raised {name}."


def _name_cause(child: JobError) -> str:
    entry = child.errors[-1] if child.errors else {}
    if _CLASS_PATH.fullmatch(str(entry.get("type", ""))):
        return str(entry["type"]).rpartition(".")[2]
    return "an expired lease" if entry.get("error") == LEASE_EXPIRED else "an error"
