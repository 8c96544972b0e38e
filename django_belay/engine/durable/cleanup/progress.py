"""Find how far a cleanup job can replay a cancelled job without doing any of its remaining work.

The code after a call is safe to run again only if the job is known to have reached another call. Otherwise the
cleanup job ignores the last call's outcome, and therefore gets ``Cancel`` there.
"""

from __future__ import annotations

from collections.abc import Sequence

from django_belay.contract.job import Job, Step
from django_belay.contract.names import is_reserved
from django_belay.engine.legacy.matching import failed_outside_steps
from django_belay.records.cleanup import ERROR, NEEDED, REACHED, STARTED
from django_belay.records.reserved import AWAIT, FAILED, RETRY, SLEEP, SPAWN, WOKE
from django_belay.records.step_history import VERSION, read_header, read_value, without_until


def find_last_outcome(steps: Sequence[Step]) -> int | None:
    """Return the index of the last result of a step, wait or spawn, unless the job has begun another since."""
    for index in reversed(range(len(steps))):
        name = steps[index].name
        if name.startswith((NEEDED, REACHED, RETRY, SLEEP)) or without_until(name) != name:
            return None
        if name.startswith((AWAIT, SPAWN, WOKE)) or not (is_reserved(name) or _is_race(steps[index])):
            return index
    return None


def _is_race(step: Step) -> bool:
    """Return whether a step names the winner of ``ctx.first()``, which the records before it determine."""
    return (header := read_header(step)) is not None and not header.call


def find_stop(job: Job, steps: Sequence[Step]) -> int | None:
    """Return the number of records that a cleanup job may replay, or ``None`` for all of them."""
    if (index := find_last_outcome(steps)) is None or any(step.name == STARTED for step in steps[:index]):
        return None
    records, last = {step.name: step for step in steps}, steps[index]
    if (marker := NEEDED in records and read_header(records[NEEDED])) and marker.version == VERSION:
        reached = {
            name.removeprefix(REACHED): read_value(records[name])
            for name in records
            if name.startswith(REACHED)
        }
        parents = header.parents if (header := read_header(last)) else ()
        # A step of another task will get Cancel. One in a synchronous race may have lost.
        has_open_step = any(
            records.keys().isdisjoint((step, FAILED + step, ERROR + step))
            for step, is_cleanup in reached.items()
            if is_cleanup is not None and step not in parents and "ctx.first#" not in step
        )
        return None if has_open_step or reached.get(last.name) else index
    return index if failed_outside_steps(job) else None
