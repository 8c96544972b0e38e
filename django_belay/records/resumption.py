"""Decide whether a job can continue after its compensations, if a person says that they undid nothing.

The retry renames the ``COMPENSATING`` step and leaves the declarations, so they run again if the job is aborted again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from django_belay.contract.actions import Retry
from django_belay.contract.job import Step
from django_belay.records.cleanup import COMPENSATING, NOT_RESUMABLE, UNDONE, Cancellation
from django_belay.records.compensations import find_undone_step, list_compensations
from django_belay.records.reserved import CLEANUP, FORCED
from django_belay.records.shared_compensations import SHARED
from django_belay.records.step_history import read_value

#: The prefix of a ``COMPENSATING`` step that the job has continued after.
RESUMED: Final = CLEANUP + "resumed:"


def get_renames(action: Retry) -> dict[str, str]:
    """Map each marker that a retry passes over to the prefix of its new name."""
    renames = {UNDONE: FORCED} if action.force else {}
    if action.after_compensations:
        renames[COMPENSATING] = RESUMED
    return renames


def list_blocking(action: Retry) -> list[str]:
    """Return the markers that prevent a retry."""
    renames = get_renames(action)
    return [name for name in NOT_RESUMABLE if name not in renames]


def find_obstacle(steps: Sequence[Step], get_state: Callable[[str], str | None]) -> str | None:
    """Return why a job cannot continue after its compensations. ``get_state`` looks up a job by its unique key."""
    records = {step.name: step for step in steps}
    marker = records.get(COMPENSATING)
    if marker is None:
        return None
    number = read_value(marker)
    if not isinstance(number, int):
        return "its payload was erased"
    if any(name.startswith(SHARED) for name in records):
        return "it shares compensations with another job, so fork it instead"
    if any(find_undone_step(step.name) for step in list_compensations(steps)):
        return "the undo of a step has started, so fork it instead"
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
