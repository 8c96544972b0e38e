"""Decide whether a job that has stopped can be retried.

A retry keeps the job's finished steps, so it is wrong if something may have undone their work. These markers show that:

- ``STARTED`` and ``REPLACED``: its cleanup has run, or a fork has taken over. No retry is possible.
- ``UNDONE``: its exception handler made durable calls. A retry by ID, which has ``force``, passes over it.
- ``COMPENSATING``: its compensations have started. ``after_compensations`` passes over it, once they have finished.

Either way, a person says that nothing was undone. The retry renames the marker and leaves the declarations,
so the compensations run again if the job is aborted again.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from typing import Final

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, Step
from django_belay.records.cleanup import COMPENSATING, NOT_RESUMABLE, UNDONE, Cancellation
from django_belay.records.compensations import find_undone_step, list_compensations
from django_belay.records.erasure import ERASED
from django_belay.records.final_work import list_withdrawn
from django_belay.records.handled_error import RETRY_HINT, HandledError, find_handled_error, find_held
from django_belay.records.reserved import CLEANUP, FORCED
from django_belay.records.retry_reasons import (
    ERASED_REASON,
    HANDLER_REASON,
    SUPERSEDED_REASON,
    describe_undone,
)
from django_belay.records.shared_compensations import SHARED
from django_belay.records.step_history import read_value
from django_belay.records.succession import is_superseded
from django_belay.records.unfreezing import is_rerun_refused

#: The prefix of a ``COMPENSATING`` step that the job has continued after.
RESUMED: Final = CLEANUP + "resumed:"


def find_refusal(
    action: Retry,
    job_id: int,
    names: Container[str],
    *,
    read_steps: Callable[[], Sequence[Step]],
    get_state: Callable[[str], str | None],
    job: Job | None = None,
    is_erased: bool = False,
) -> str | None:
    """Return why a job's history prevents a retry, or ``None`` if it doesn't.

    Args:
        names: The names of the job's steps, or at least of those in ``NOT_RESUMABLE``.
        read_steps: Returns its history. This is called only if ``action`` passes over one of its markers.
        get_state: Looks up a job by its unique key.
        job: Its row. The backends omit it, because ``writes.control()`` has called ``find_handler_refusal()``.
        is_erased: Whether its payload was erased, for a caller that omits ``job``.
    """
    if is_erased or (job is not None and job.input == ERASED):
        return ERASED_REASON
    if job is not None and is_superseded(job):
        return SUPERSEDED_REASON
    renames = get_renames(action)
    markers = [name for name in NOT_RESUMABLE if name in names]
    if not markers:
        return None
    if any(name not in renames for name in markers):
        return describe_undone(job_id)
    if job is not None and UNDONE in markers:
        refusal = find_handler_refusal(action, job, read_steps())
        if refusal:
            return refusal
    return _find_obstacle(read_steps(), get_state) if COMPENSATING in markers else None


def find_handler_refusal(action: Retry, job: Job, steps: Sequence[Step]) -> str | None:
    """Return why the durable calls of a job's exception handler prevent a retry, and how to finish the job."""
    handled = find_handled_error(job, without_marker(steps) if action.after_compensations else steps)
    if handled is None or (action.force and handled.can_force):
        return None
    return f"{HANDLER_REASON} {handled.action}. {handled.advise(job.id, steps)} {RETRY_HINT}"


def find_frozen_refusal(job: Job, steps: Sequence[Step]) -> str | None:
    """Return why a retry can't run the failed call of a job that a handler has frozen."""
    if not is_rerun_refused(job.errors):
        return None
    handled = find_held(job, steps) or HandledError()
    advice = replace(handled, can_force=False).advise(job.id, steps)
    return (
        f"{HANDLER_REASON}, or a child job's, may have undone its work. {advice} To undo the rest, cancel it."
    )


def get_renames(action: Retry) -> dict[str, str]:
    """Map each marker that a retry passes over to the prefix of its new name."""
    renames = {UNDONE: FORCED} if action.force else {}
    if action.after_compensations:
        renames[COMPENSATING] = RESUMED
    return renames


def _find_obstacle(steps: Sequence[Step], get_state: Callable[[str], str | None]) -> str | None:
    """Return why a job cannot continue after its compensations."""
    records = {step.name: step for step in steps}
    marker = records.get(COMPENSATING)
    if marker is None:
        return None
    number = read_value(marker)
    if not isinstance(number, int):
        return ERASED_REASON
    instead = f'see "belay_jobs show {marker.job_id}"' if list_withdrawn(steps) else "fork it instead"
    if any(name.startswith(SHARED) for name in records):
        return f"it shares compensations with another job, so {instead}"
    if any(find_undone_step(step.name) for step in list_compensations(steps)):
        return f"the undo of a step has started, so {instead}"
    # A cleanup job that has been pruned cannot run any more.
    state = get_state(Cancellation(marker.job_id, number).abort_key)
    if state in ("failed", "cancelled"):
        return "its compensations have not finished, so retry its cleanup job first"
    if state not in ("succeeded", None):
        return "its compensations have not finished, so wait for its cleanup job"
    return None


def without_marker(steps: Sequence[Step]) -> list[Step]:
    """Return a history as a job that continues after its compensations reads it."""
    return [step for step in steps if step.name != COMPENSATING]
