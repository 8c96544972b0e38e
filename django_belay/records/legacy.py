"""Read the records of earlier releases."""

from collections.abc import Sequence
from typing import Final

from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.names import is_reserved
from django_belay.records.reserved import CHILD_FAILURES, FAILED, SPAWN
from django_belay.records.step_history import read_header, read_value

NEEDS_REVIEW: Final = "needs_review"

_CHILD_ERRORS: Final = [
    f"django_belay.exceptions.{name}"
    for name in ("ChildrenFailed", "JobFailed", "JobCancelled", "BudgetExceeded")
]


def needs_review(errors: JSON) -> bool:
    """Return whether 1.5 stopped a job without a marker, because later calls may have acted on its last error."""
    return isinstance(errors, list) and any(map(_is_under_review, errors[-1:]))


def has_needed_review(job: Job) -> bool:
    return isinstance(job.errors, list) and any(map(_is_under_review, job.errors))


def _is_under_review(entry: JSON) -> bool:
    return isinstance(entry, dict) and entry.get(NEEDS_REVIEW) is True


def may_force_child(marker: Step | None) -> bool:
    """Return whether 1.5 has left it to a child job's parent to run its failed call again, as no handler called a step."""
    value = read_value(marker) if marker else None
    if not isinstance(value, dict) or "is_decision" in value:
        return False
    return value.get("reopened") is not None and not value.get("calls")


def describe_handled_error(earlier: Sequence[Step], job: Job | None) -> dict[str, JSON]:
    """Return the fields of a ``HandledError`` whose marker has no value."""
    point = _find_recorded_failure(earlier, job) if job else None
    return {
        "calls": _list_last_call(earlier),
        "is_complete": False,
        "can_force": not point,
        "fork_point": point,
    }


def _list_last_call(steps: Sequence[Step]) -> list[str]:
    """Return the job's last call, which is the handler's, unless a concurrent task may have made it."""
    for step in reversed(steps):
        if step.name.startswith((FAILED, CHILD_FAILURES)):
            break
        if step.name.startswith(SPAWN) or not is_reserved(step.name):
            header = read_header(step)
            is_concurrent = "]/" in step.name or (header is not None and header.observed)
            return [] if is_concurrent else [step.name]
    return []


def _find_recorded_failure(steps: Sequence[Step], job: Job) -> str | None:
    """Return the step or spawn that raised the job's last error, if a replay would raise it again."""
    names = {step.name for step in steps}
    match job.errors:
        case [*_, {"steps": [*failed]}] if any(FAILED + str(call) in names for call in failed):
            return next(str(call) for call in reversed(failed) if FAILED + str(call) in names)
        case [*_, {"type": kind}] if kind in _CHILD_ERRORS:
            match [read_value(step) for step in steps if step.name.startswith(CHILD_FAILURES)]:
                case [*_, [{"job_id": child}, *_]]:
                    spawns = (step for step in steps if step.name.startswith(SPAWN))
                    return next((spawn.name for spawn in spawns if child in read_value(spawn)), None)
    return None
