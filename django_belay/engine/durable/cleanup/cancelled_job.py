"""Load the cancelled job that a cleanup job replays. See ``cancellation``."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import NamedTuple

from django_belay.contract.job import Job, Step
from django_belay.engine.durable.cleanup.progress import find_stop
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import Cancel, Fail
from django_belay.records import replacement
from django_belay.records.cleanup import HELD, INTERRUPTED, REPLACED, RETRIED_REASON, STARTED, Cancellation
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.reserved import FORCED, RETRY, UNFROZEN
from django_belay.records.step_history import read_value

CHECK_BY_HAND = "Check what is left to undo, and use ctx.on_abort() instead."


class Past(NamedTuple):
    """What a cancelled job had done. It is empty unless the run is a cleanup job.

    Attributes:
        reason: Why the job was cancelled.
        records: The names of its records from before any cleanup.
        stops_at: The call whose record is ignored. See ``find_stop()``.
    """

    reason: str | None = None
    records: frozenset[str] = frozenset()
    stops_at: str | None = None


def load_cancelled_job(run: Run, services: Services, own_steps: Steps) -> tuple[Job, int, Past]:
    """Put the cancelled job's history before the run's own. Return that job, its cancellation's number and its past."""
    own, storage = run.job, services.storage
    cancellation = Cancellation.handled_by(own.kind, own.unique_key)
    if cancellation is None:
        raise Fail("Only a sweeper can enqueue a cleanup job.")
    job_id = cancellation.job_id

    # Read the row last, so that it shows whether the steps had been erased or pruned.
    steps, job = own_steps.retry(lambda: (storage.get_steps(job_id), storage.get_job(job_id)))
    check_input_not_erased(job_id, job.input)
    _check_cleanup_can_run(cancellation, job, steps)
    steps = _release_held(steps)
    stop = find_stop(job, steps)
    stops_at, steps = None if stop is None else steps[stop].name, steps[:stop]
    # Without the records of its failed attempts, a step that was backing off gets Cancel at once.
    before_cleanup = frozenset(step.name for step in takewhile(lambda step: step.name != STARTED, steps))
    backoffs = {name for name in before_cleanup if name.startswith(RETRY)}
    steps = [step for step in steps if step.name not in backoffs]

    run.prefetched_steps = [*steps, *own_steps.retry(lambda: storage.get_steps(own.id))]
    past = Past(_find_reason(job), before_cleanup - backoffs, stops_at)
    return replace(job, attempt=own.attempt, max_attempts=own.max_attempts), cancellation.number, past


def _release_held(steps: Sequence[Step]) -> list[Step]:
    """If the job was cancelled while it held back a marker, apply it, so that its failed call gets ``Cancel``."""
    last = next((step for step in reversed(steps) if step.name.startswith((HELD, UNFROZEN))), None)
    is_held = last is not None and last.name.startswith(HELD)
    return [replace(step, name=FORCED + step.name) if is_held and step is last else step for step in steps]


def _find_reason(job: Job) -> str | None:
    match job.errors:
        case [*_, {"reason": str(reason)}]:
            return reason
    return None


def _check_cleanup_can_run(cancellation: Cancellation, job: Job, steps: Sequence[Step]) -> None:
    """End a cleanup job whose cancellation is out of date, or whose job's cleanup cannot be replayed."""
    started = next((read_value(step) for step in steps if step.name == STARTED), None)
    if started is None and any(step.name == REPLACED for step in steps):
        raise Cancel(replacement.CANCEL.reason)
    if started is None:
        is_wanted = job.state == "cancelled" and Cancellation.latest(job.id, job.errors) == cancellation
    else:  # A cleanup that has started must finish, because a retry cannot continue the job.
        is_wanted = cancellation.continues(started, job.errors)
    if job.state == "succeeded" or not is_wanted:
        raise Cancel(RETRIED_REASON)
    if any(step.name == INTERRUPTED for step in steps):
        raise Fail(
            "The job was interrupted outside its steps, so its unfinished cleanup cannot be replayed. "
            + CHECK_BY_HAND
        )
