"""Detect that a run has taken another path than its step history shows."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from django_belay.contract.error_entry import step_field
from django_belay.contract.job import Job
from django_belay.contract.outcome import ACCIDENT, DIFFERENCE
from django_belay.engine.durable.history.earlier_calls import Kind
from django_belay.engine.durable.suspension import in_branch
from django_belay.engine.endings.mismatches import note_difference
from django_belay.exceptions import RetryAfter, Snooze
from django_belay.records.acceptance import REPLACED_CALL, WAITED_IN_TRANSACTION
from django_belay.records.fork import failed_steps
from django_belay.records.reserved import AWAIT, CHILDREN_WAIT
from django_belay.records.step_history import without_until
from django_belay.records.unfreezing import describe_early_error

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls

CURE = (
    "Read changing values, such as a model's status, a query's results or the time, in a step. Guard a code change "
    "with patched(). If jobs have already run the changed code, use next_call_was()."
)
GUARD_CHANGE = (
    "If the code has changed, revert the change or guard it with patched(). If jobs have already run the changed "
    "code, use next_call_was()."
)
IGNORE_ARGS = (
    "If the difference is harmless, as in a reworded prompt, list the parameter in ignore_args. The step then returns "
    "its recorded result whatever is passed, even if that result is for other data. "
)
#: Replaces the advice to change the code of a job that has a ``GAP`` record.
AFTER_RESTORE = "The journal was restored from a backup that may lack some of this job's calls."


class RetryInNewRun(Snooze):
    """Ends a run for a step's next attempt, or for a replay. Like a retry of the job, it is meant to roll back a transaction."""


def is_concurrent(calls: Calls) -> bool:
    """Return whether the next record may belong to another task or branch than the caller's."""
    return bool(calls.root.live_tasks) or calls.sequence.is_task or in_branch.get()


def check_new_call(calls: Calls, call: str, skipped_at: int | None = None) -> None:
    """Report a call that has no record, although an earlier run got past this point.

    Args:
        skipped_at: The position in the history of the next recorded call that this one may replace.
    """
    if is_concurrent(calls):
        return
    parents = calls.sequence.parents
    index, inside = calls.steps.earlier_calls, parents[-1] if parents else None
    later = index.find_unreached(inside)
    if later is None:
        return
    is_child = any(child.name == later for child in index.ahead(Kind.CHILD, inside=inside))
    if is_child or (skipped_at is not None and skipped_at < calls.history.get_position(later)):
        report_replaced(calls, call)
    else:
        calls.diverge(f"It made {call} that its earlier runs did not make before {later!r}.", CURE)


def report_replaced(calls: Calls, call: str) -> None:
    calls.diverge(f"It made {call} {REPLACED_CALL}", CURE)


def check_park(calls: Calls) -> None:
    """Report a run that waits at a point that an earlier run got past."""
    call = calls.steps.earlier_calls.find_unreached()
    if call:
        calls.diverge(f"It started to wait without reaching {call!r}, which an earlier run reached.", CURE)
    else:
        _check_patches(calls)


def check_return(calls: Calls, job: Job) -> None:
    """Report a run that has returned before the point that an earlier run reached."""
    if not (calls.history.loaded or job.errors):
        return
    if calls.background:  # Those tasks may not have replayed their calls, and a wait does not name its task.
        call = calls.steps.earlier_calls.find_unreached(ignored=(*calls.background, AWAIT))
    else:
        call = calls.steps.earlier_calls.find_unreached() or _find_skipped_wait(calls)
    call = call or _find_skipped_retry(calls, job)
    if call:
        calls.diverge(f"It returned without reaching {call!r}, which an earlier run reached.", CURE)
    elif not calls.background:
        _check_patches(calls)


def check_abandoned(calls: Calls, step: str = "") -> None:
    """Warn if a job or one of its steps has returned without repeating an unanswered call, as after a rename."""
    if calls.steps.history.loaded:
        for call in calls.keys.list_abandoned(step):
            calls.steps.divergences.warn(
                f"An earlier run started step {call!r}, which never finished and was not called again.",
                "Check whether it had an effect. If the step was renamed, its work may have been done twice.",
            )


def check_error(calls: Calls, error: Exception, give_up_on: tuple[type[BaseException], ...]) -> None:
    """Treat an exception from the job's own code as a mismatch, if an earlier run got past that code.

    Other tasks may have recorded calls after a real failure, so the rule does not apply to a job that has any.
    """
    if calls.root.tasks or calls.cleanup.is_cleanup_job or calls.cleanup.is_requested or step_field(error):
        return
    # The job expects these, so they are no fault of its code.
    if isinstance(error, (RetryAfter, *give_up_on)):
        return
    if call := calls.steps.earlier_calls.find_unreached() or _find_skipped_wait(calls):
        note_difference(error, describe_early_error(error, call))


def _check_patches(calls: Calls) -> None:
    """Report a run that has skipped a wait guarded by ``patched()``, as older code would."""
    index = calls.steps.earlier_calls
    guards = {guard.record: guard for guard in index.ahead(Kind.GUARD)}
    for guard in guards.values():
        if wait := find_signal_wait(takewhile(lambda name: name not in guards, index.iter_skipped(guard))):
            calls.diverge(
                f"It skipped {wait!r}, which an earlier run reached after the patch marker {guard.name!r}.",
                "Stop the workers that have the old code before you start those with the new code.",
            )
            return


def find_signal_wait(records: Iterable[str]) -> str | None:
    """Return the first signal wait that has one of these records."""
    waits = (name for name in records if name.startswith(AWAIT) and not name.startswith(CHILDREN_WAIT))
    return next(map(without_until, waits), None)


def _find_skipped_wait(calls: Calls) -> str | None:
    """Return the signal wait that the job was in. Skipping it to make further calls is a way of polling."""
    wait = find_signal_wait([calls.history.get_last_call()])
    return wait if wait and calls.history.is_replaying() else None


def _has_mismatched(job: Job) -> bool:
    """Like ``unfreezing.has_mismatch()``, but also true if the mismatch was retried instead of freezing the job."""
    match job.errors:
        case [*_, dict(entry)]:
            return DIFFERENCE in entry and ACCIDENT not in entry
    return False


def _find_skipped_retry(calls: Calls, job: Job) -> str | None:
    """Return the ``@step`` call in which the last attempt failed. It has no record, but the error names it."""
    match = re.fullmatch(r"[^/]+#([0-9]+)", next(iter(failed_steps(job)), ""))
    if match is None or _has_mismatched(job):  # The call was refused, so the right code need not make it.
        return None
    call, number = match[0], int(match[1])
    is_skipped = number > calls.root.steps and call not in calls.history.used
    return call if is_skipped and call not in calls.history.handler_calls else None


def check_transaction(calls: Calls) -> None:
    """Report a suspension that is about to roll back a finished step."""
    step = calls.steps.find_uncommitted()
    if step and not isinstance(calls.stop, RetryInNewRun):
        calls.diverge(
            f"{WAITED_IN_TRANSACTION}, which rolls back the finished step {step!r} and makes it run again.",
            "End the block before the wait, or move the transaction into the step.",
        )


def note_insert(calls: Calls, job: Job, model: str) -> None:
    """Note a row that the job has created outside its steps, at a point that an earlier run may have passed."""
    if later := _find_call_ahead(calls, job):
        calls.repeats = RepeatedInsert(model, later)


def _find_call_ahead(calls: Calls, job: Job) -> str | None:
    """Return the last call of the earlier runs, if the caller's code comes before it."""
    history = calls.history
    if is_concurrent(calls):
        return None
    return (
        without_until(history.get_last_call()) if history.is_replaying() else _find_skipped_retry(calls, job)
    )


class RepeatedInsert(NamedTuple):
    """The model of the latest row that a job has created outside its steps, and the call that was ahead."""

    model: str
    later: str

    def check(self, calls: Calls) -> None:
        """Report the row once the run has reached that call, which shows that it is replaying."""
        if self.later in calls.history.used:
            problem = f"It created a row of {self.model} in code that an earlier run had already run."
            calls.diverge(problem, "Create the row in a step.")
