"""Decide which durable calls a cancelled job may still make.

A job with cleanup code gets ``Cancel`` only *instead of* a call that has no recorded outcome. It therefore sees
every step that has finished, and a replay gets ``Cancel`` at the same call without a record of which one it was.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import chain, takewhile
from typing import Any, NoReturn

from django_belay._compat.event_loop import list_frames
from django_belay.contract import envelope
from django_belay.contract.error_entry import step_field
from django_belay.contract.job import JSON
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.calls.sequences import CallSequence, find_handled, is_handling
from django_belay.engine.durable.cleanup import stack
from django_belay.engine.durable.cleanup.cleanup_code import (
    EXIT_METHODS,
    get_package,
    has_cleanup,
    has_compensations,
    is_unwinding,
)
from django_belay.engine.durable.cleanup.progress import find_last_outcome, find_stop
from django_belay.engine.durable.concurrency.tasks import find_owners, find_sequence
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.history.stored_exceptions import decode_exception
from django_belay.engine.durable.waits.base import Wait
from django_belay.engine.run import CancelStage, Interrupted, Run
from django_belay.engine.services import Services
from django_belay.exceptions import Cancel, Fail, Snooze
from django_belay.records.cleanup import (
    CLEANED_UP,
    ERROR,
    INTERRUPTED,
    NEEDED,
    REACHED,
    STARTED,
    UNDONE,
    Cancellation,
    is_compensating,
)
from django_belay.records.compensations import DECLARED, BlockResult, read_block_results
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.handled_error import RETRY_HINT, find_handled_error
from django_belay.records.reserved import CLEANUP, RETRY
from django_belay.records.step_history import Header, read_value
from django_belay.storage.base import NewStep

# Whether the code that began the current durable call was handling the cancellation. Threads inherit this.
_is_handling: ContextVar[bool] = ContextVar("belay_is_handling", default=False)


class Cleanup:
    """The cancellation of one run, which is either the cancelled job's own or that of its cleanup job.

    Attributes:
        job: The job whose code is running. In a cleanup job, this is the cancelled one.
        is_cleanup_job: Whether the run replays a cancelled job.
        is_due: Whether every task is blocked, so that the next one can get ``Cancel``.
        tasks: The tasks that have to unwind before the run ends.
        refused: The markers to record, because the job suspended inside a block with durable cleanup.
    """

    def __init__(self, run: Run, services: Services, steps: Steps) -> None:
        self._run, self._services, self._steps = run, services, steps
        self.job = run.job
        self._recorded_reason: str | None = None
        self._is_replayable = True
        self.is_cleanup_job = run.job.kind.startswith(CLEANUP) and not is_compensating(run.job)
        self._is_delivered = self.is_due = self.has_started = False
        self.tasks: set[asyncio.Task[Any]] = set()
        self.refused: set[str] = set()
        self._may_mark = not (run.job.kind.startswith(CLEANUP) or steps.is_read_only)
        self._markers: set[str] = set()
        self._stops_at: str | None = None
        # The number of the cancellation, and the records that precede it.
        self._number = Cancellation.latest(run.job.id, run.job.errors).number + 1
        self._before: dict[str, None] = {}

    @property
    def reason(self) -> str:
        return self._recorded_reason or self._run.cancel_reason

    @property
    def is_requested(self) -> bool:
        return self.is_cleanup_job or self._steps.is_cancel_requested

    @property
    def is_delivered(self) -> bool:
        """Whether the job's code has received ``Cancel``. Without known cleanup, that happens at any status check."""
        return self._is_delivered or (self._steps.is_cancel_requested and not self._steps.defers_cancel)

    def check_abandoned(self) -> None:
        """Raise ``Cancel`` if this is a cleanup job that has itself been cancelled."""
        if self.is_cleanup_job and self._steps.is_cancel_requested:
            raise Cancel(CANCEL_REQUESTED)

    def load(self) -> None:
        """Prepare to resume the job, or raise the reason why it cannot resume. This blocks."""
        if self.is_cleanup_job:
            self._load_cancelled_job()
        elif not self._steps.history.steps.keys().isdisjoint(CLEANED_UP):
            raise Fail(
                "The job ran its cleanup, so it cannot continue. "
                "Fork it from the first step that the cleanup undid."
            )
        elif UNDONE in self._steps.history.steps:
            handled = find_handled_error(self.job, list(self._steps.history.steps.values()))
            assert handled is not None
            raise Fail(
                f"The job's exception handler {handled.action}. {handled.advise(self.job.id)} {RETRY_HINT}"
            )
        else:
            self._steps.defers_cancel = NEEDED in self._steps.history.steps
            if DECLARED in self._steps.history.steps:
                self._end_earlier_blocks()

    def _end_earlier_blocks(self) -> None:
        """Record how the blocks of a run that died have ended, before this run adds to the history."""
        for name, result in read_block_results(self._steps.history.steps.values()).items():
            if result != BlockResult.COMMITTED:
                self._steps.record_block_result(name, result)

    def _load_cancelled_job(self) -> None:
        """Put the cancelled job's history in front of the cleanup job's own."""
        own, storage, retry = self._run.job, self._services.storage, self._steps.retry
        if (cancellation := Cancellation.handled_by(own.kind, own.unique_key)) is None:
            raise Fail("Only a sweeper can enqueue a cleanup job.")
        job_id, self._number = cancellation
        # Read the row last, so that it shows whether the steps had been erased or pruned.
        steps, job = retry(lambda: (storage.get_steps(job_id), storage.get_job(job_id)))
        check_input_not_erased(job_id, job.input)
        started = next((read_value(step) for step in steps if step.name == STARTED), None)
        is_current = job.state == "cancelled" and Cancellation.latest(job_id, job.errors) == cancellation
        is_wanted = is_current if started is None else cancellation.continues(started, job.errors)
        if job.state == "succeeded" or not is_wanted:
            raise Cancel("the job was retried")
        if any(step.name == INTERRUPTED for step in steps):
            raise Fail(
                "The job was interrupted outside its steps, so its unfinished cleanup cannot be replayed. "
                "Check what is left to undo, and use ctx.on_abort() instead."
            )
        match job.errors:
            case [*_, {"reason": str(reason)}]:
                self._recorded_reason = reason
        if (stop := find_stop(job, steps)) is not None:
            self._stops_at, steps = steps[stop].name, steps[:stop]
        # A step that was backing off gets Cancel at once.
        before = takewhile(lambda step: step.name != STARTED, steps)
        dropped = {step.name for step in before if step.name.startswith(RETRY)}
        steps = [step for step in steps if step.name not in dropped]
        self._before = dict.fromkeys(takewhile(lambda name: name != STARTED, (step.name for step in steps)))
        self._run.prefetched_steps = [*steps, *retry(lambda: storage.get_steps(own.id))]
        self.job = replace(job, attempt=own.attempt, max_attempts=own.max_attempts)

    def _accept_interruption(self) -> None:
        """If the caller is handling ``cancel(interrupt=True)``, continue as if a step had raised ``Cancel``.

        Otherwise durable calls keep raising, and a cleanup job runs the handlers. It must if the run was still
        replaying, and so had not entered all of their blocks, or was interrupted in a step of a ``finally`` block.
        """
        if self._run.pending is not Interrupted or not self._may_mark:
            return
        if (error := find_handled((Interrupted, asyncio.CancelledError))) is None:
            return
        history, steps = self._steps.history, step_field(error).get("steps", ())
        markers = filter(None, (history.steps.get(REACHED + step) for step in steps))
        if not (history.is_replaying() or any(map(read_value, markers))) and self._run.allow_cleanup():
            self._steps.is_cancel_requested = self._is_delivered = True
            self._is_replayable = bool(steps)

    def begin_call(self) -> None:
        """Note the start of a durable call."""
        self._accept_interruption()
        steps = self._steps
        if self.is_requested:
            self.check_abandoned()
            self._is_delivered, steps.defers_cancel = self.is_delivered, not self.is_cleanup_job
            _is_handling.set(is_handling((Cancel, asyncio.CancelledError) if self.is_delivered else Cancel))

    def find_markers(self, sequence: CallSequence) -> list[str]:
        """Return the ``NEEDED`` records to write before a durable call, if the code around it has cleanup."""
        if self.is_requested or not self._may_mark:
            return []
        depth, may_declare = stack.examine(sequence)
        self._steps.defers_cancel |= may_declare or has_compensations(self._run.definition.function)
        if depth is None and not has_cleanup(self._run.definition.function):
            return []
        self._steps.defers_cancel = True
        wanted = {NEEDED, *(f"{NEEDED}:{step}" for step in sequence.parents[: depth or 0])} - self._markers
        with self._run.engine():
            history = self._steps.history
        if not wanted or history.is_replaying():  # A replay relies on which record is the last.
            return []
        self._markers |= wanted
        return sorted(name for name in wanted if name not in history.steps)

    @property
    def marks_progress(self) -> bool:
        """Whether a cleanup job may need to know which calls this run has reached."""
        return self._may_mark and NEEDED in self._steps.history.steps

    def mark_step(self, sequence: CallSequence) -> None:
        """Record that the job has reached a step, and whether that is cleanup code. This blocks."""
        self.mark(REACHED + sequence.path, self.is_caller(sequence))

    def mark_suspension(self) -> None:
        """Record that the job has reached a wait or a snooze, if that has left no record. This blocks."""
        if self._steps.defers_cancel and self.marks_progress:
            steps = list(self._steps.history.steps.values())
            if find_last_outcome(steps) is not None:
                self.mark(f"{REACHED}{len(steps)}")

    def mark(self, name: str, value: JSON = None) -> None:
        if self._may_mark and not self._run.definition.extension:  # An extension decides on its own retries.
            with self._run.engine():
                self._record(name, value)

    def check_complete(self) -> None:
        """Report a cleanup job that may have missed some of the cancelled job's handlers."""
        divergences, cure = (
            self._steps.divergences,
            "Check what is left to undo, and use ctx.on_abort() instead.",
        )
        if call := self._stops_at:
            divergences.add(
                f"It was cancelled in the code after {call!r}, so its cleanup had to stop before that call.",
                cure,
            )
        elif call := self._steps.history.find_unreached():
            divergences.add(f"Its cleanup did not reach {call!r}, which the cancelled job reached.", cure)
        elif not (self._is_delivered or self.has_started or STARTED in self._steps.history.steps):
            divergences.add("Its cleanup did not reach the call at which it was cancelled.", cure)

    def note_refusal(self, sequence: CallSequence) -> None:
        """Note a durable call that was refused because the job is suspending."""
        if self._may_mark and (sys.exception() is not None or self.is_caller(sequence)):
            self.refused.update([NEEDED], (f"{NEEDED}:{step}" for step in sequence.parents))

    def is_caller(self, sequence: CallSequence) -> bool:
        """Return whether the code that began the current durable call is cleanup code."""
        if _is_handling.get() or any(outer.handles_cancel for outer in find_sequence(sequence).chain()):
            return True
        package = get_package(self._run.definition.function)
        owners = [list(list_frames(task.get_coro())) for task in find_owners(sequence)]
        own = [*stack.list_own_frames(), *chain(*owners[:1])]
        # An outer task is also leaving a block while its TaskGroup does ordinary work.
        is_leaving = any(caller.f_code.co_name in EXIT_METHODS for caller in own)
        # Once the job has received Cancel, an outer task may be unwinding although this one started earlier.
        outer = () if self._is_delivered else owners[1:]
        return is_leaving or any(is_unwinding(caller, package) for caller in chain(own, *outer))

    def holds_cleanup(self, step: str, function: Callable[..., Any]) -> bool:
        """Return whether an unfinished step must run again, because the job was cancelled inside its cleanup."""
        if step == self._stops_at or not any(
            name in self._before for name in self._steps.history.nested_in(step)
        ):
            return False
        return f"{NEEDED}:{step}" in self._before or has_cleanup.__wrapped__(function)

    def replay_error(self, step: str) -> None:
        """Raise the exception of a ``ctx.step()`` call that the cancelled job handled, instead of repeating it."""
        if ERROR + step in self._before and ERROR + step not in self._steps.history.used:
            self._steps.skip(step)
            raise decode_exception(read_value(self._steps.find(ERROR + step)))  # type: ignore[arg-type]

    def is_past(self, wait: Wait[object], sequence: CallSequence) -> bool:
        """Return whether the cancelled job got past a wait without recording its outcome."""
        later = (name for name in self._steps.history.unused() if name in self._before)
        return wait.is_implied and not find_owners(sequence)[1:] and any(later)

    def is_at_cancellation(self) -> bool:
        """Return whether concurrent tasks have replayed all that they can without getting ``Cancel``."""
        history = self._steps.history
        return self.is_cleanup_job and history.position >= len(self._before) and not history.is_replayed

    def deliver(self) -> NoReturn:
        self._is_delivered, self.is_due = True, False
        if not self.is_cleanup_job:  # It only replays another job's cancellation.
            self._run.advance_cancel(CancelStage.RAISED)
        raise Cancel(self.reason)

    @property
    def must_start(self) -> bool:
        return not self.has_started and (self.is_cleanup_job or (self.is_delivered and self._may_mark))

    def start(self) -> None:
        """Record that the cleanup is about to undo the job's work, so that a retry cannot continue. This blocks."""
        if not self.must_start:
            return
        with self._run.engine():
            if self.is_cleanup_job:
                self._start_for_cancelled_job()
            else:
                self._run.advance_cancel(CancelStage.CLEANUP)
                self._record(NEEDED)
                if not self._is_replayable:
                    self._record(INTERRUPTED)
                self._steps.record(STARTED, self._number)
        self.has_started = True

    def _start_for_cancelled_job(self) -> None:
        services, step = self._services, NewStep(name=STARTED, value=envelope.encode(self._number))
        written = self._steps.retry(
            lambda: services.storage.put_step(self.job.id, step, now=services.clock.now())
        )
        if not is_terminal(written.status.state) or written.status.state == "succeeded":
            raise Snooze(services.clock.now() + timedelta(seconds=services.options.sweep_interval_s))

    def finish(self, *, is_done: bool) -> None:
        """Record whether the job needs a cleanup job if it ends as cancelled. This blocks."""
        with self._run.engine():
            self._steps.defers_cancel = True
            for name in sorted(self.refused):
                self._record(name)
            if is_done and NEEDED in self._steps.history.steps:
                self._steps.record(Cancellation(self.job.id, self._number).handled_step, None)

    def _record(self, name: str, value: JSON = None) -> None:
        if name not in self._steps.history.steps:
            self._steps.record(name, Header().wrap(value))


class CancelWait(Wait[NoReturn]):
    """Replaces a call that a cancelled job may not make.

    It raises ``Cancel`` where the job would park, so running steps finish first. Tasks get it one at a time,
    because a ``TaskGroup`` would interrupt the cleanup of the others.
    """

    is_cancelled = is_implied = is_exclusive = True

    def __init__(self, cleanup: Cleanup, sequence: CallSequence) -> None:
        self._cleanup, owners = cleanup, find_owners(sequence)
        self._depth = len(owners)
        cleanup.tasks.update(owners)

    def poll(self) -> bool:
        return self._cleanup.is_due or self._cleanup.is_at_cancellation()

    def prepare_to_park(self, *, is_alone: bool) -> bool:
        self._cleanup.is_due = True
        return True

    def get_end_time(self) -> datetime:
        """Put outer tasks first, so that they can cancel the tasks that they started."""
        return datetime.fromtimestamp(self._depth, UTC)

    def record(self) -> None:
        self._cleanup.deliver()

    def result(self) -> NoReturn:
        self._cleanup.deliver()


class TaskCancel(Cancel, asyncio.CancelledError):
    """The ``Cancel`` of a task that another task has cancelled while unwinding."""
