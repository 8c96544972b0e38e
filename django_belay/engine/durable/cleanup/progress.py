"""Find how far a cleanup job can replay a cancelled job without doing any of its remaining work.

The code after a call is safe to run again only if the job is known to have reached another call. Otherwise the
cleanup job ignores the last call's outcome, and therefore gets ``Cancel`` there.

For example, a job calls the step ``book()``, then sends an email outside any step, and then waits for a signal. If its
history ends with the record of ``book()``, it may not have sent the email, and the cleanup job must not send it. If
the wait has a record too, the job has already run that code, and so may the cleanup job.
"""

from collections.abc import Sequence

from django_belay.contract.job import Job, Step
from django_belay.contract.names import is_reserved
from django_belay.records.cleanup import ERROR, HELD, NEEDED, REACHED, STARTED
from django_belay.records.reserved import AWAIT, FAILED, FORCED, RETRY, SLEEP, SPAWN, WOKE
from django_belay.records.step_history import read_header, read_value, without_try, without_until


def find_last_outcome(steps: Sequence[Step]) -> int | None:
    """Return the index of the last result of a step, wait or spawn, unless the job has begun another since."""
    for index in reversed(range(len(steps))):
        name = steps[index].name
        if name.startswith((NEEDED, REACHED, RETRY, SLEEP)) or without_until(name) != name:
            return None
        if name.startswith(FORCED + HELD):  # The job raised an error, and its failed call gets Cancel.
            return None
        if name.startswith((AWAIT, SPAWN, WOKE)) or not (is_reserved(name) or _is_race(steps[index])):
            return index
    return None


def _is_race(step: Step) -> bool:
    """Return whether a step names the winner of ``ctx.first()``, which the records before it determine."""
    header = read_header(step)
    return header is not None and not header.call


def find_stop(job: Job, steps: Sequence[Step]) -> int | None:
    """Return the number of records that a cleanup job may replay, or ``None`` for all of them."""
    last_index = find_last_outcome(steps)
    if last_index is None or any(step.name == STARTED for step in steps[:last_index]):
        return None
    records = {step.name: step for step in steps}
    marker = read_header(records[NEEDED]) if NEEDED in records else None
    if marker is None or marker.version == 1:  # The job did not record which steps it reached.
        return last_index if _failed_outside_steps(job) else None

    # For each step that the job reached, whether cleanup code called it. The value is None for a wait.
    reached = {
        name.removeprefix(REACHED): read_value(record)
        for name, record in records.items()
        if name.startswith(REACHED)
    }
    last = steps[last_index]
    if reached.get(last.name):  # The code after it is cleanup code too.
        return None
    header = read_header(last)
    around_last = header.parents if header else ()
    for step, is_cleanup in reached.items():
        if is_cleanup is None or step in around_last:
            continue
        # An unfinished step of another task will get Cancel. One in a synchronous race may have lost.
        has_outcome = not records.keys().isdisjoint((without_try(step), FAILED + step, ERROR + step))
        if not has_outcome and "ctx.first#" not in step:
            return None
    return last_index


def _failed_outside_steps(job: Job) -> bool:
    """Return whether a cancelled job was between two calls. Without markers, only its last error shows that."""
    match job.errors:
        case [*_, {"type": _} as error, _]:
            return "steps" not in error
    return False
