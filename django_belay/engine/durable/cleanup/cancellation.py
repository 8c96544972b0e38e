"""Decide which durable calls a cancelled job may still make.

A job with cleanup code gets ``Cancel`` only *instead of* a call that has no recorded outcome. It therefore sees
every step that has finished, and a replay gets ``Cancel`` at the same call without a record of which one it was.
After that, only its cleanup code may make new calls. For example, where ``book()`` and ``release()`` are steps::

    def trip(ctx):
        booked = []
        try:
            booked.append(book("flight"))
            ctx.wait_signal("paid")
            booked.append(book("hotel"))
        except Cancel:
            for item in booked:
                release(item)
            raise

Before its first call, the job records the ``NEEDED`` marker, which says that it has cleanup code. There are then two
ways to be cancelled, and each releases the flight once and never books the hotel:

- While ``book("flight")`` is running. The step returns normally, so ``booked`` has the flight, and the job gets
  ``Cancel`` instead of the wait. ``release()`` may run because the handler calls it. ``STARTED`` is recorded first,
  so that a retry cannot continue as if the flight were still booked.
- While the job is parked. The contract cancels it at once, without running any code (§8.6). A sweeper finds the
  marker and enqueues a *cleanup job*, which runs ``trip()`` on the cancelled job's history. ``book("flight")``
  returns its recorded result, the wait has no outcome and raises ``Cancel``, and the handler runs as above.

A job without known cleanup code gets ``Cancel`` from whichever status check finds the request, except the one
after a step's result. ``Steps.defers_cancel`` selects between the two rules. ``records/cleanup.py`` defines the markers,
``cleanup_code`` and ``stack`` recognize cleanup code, and ``progress`` limits how far a cleanup job replays.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from typing import Any, NoReturn

from django_belay._compat.event_loop import list_frames
from django_belay.contract import envelope
from django_belay.contract.error_entry import step_field
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.contract.state import is_terminal
from django_belay.engine.caller.sequences import CallSequence, find_handled, is_handling
from django_belay.engine.durable.cleanup import stack
from django_belay.engine.durable.cleanup.cancelled_job import CHECK_BY_HAND, Past, load_cancelled_job
from django_belay.engine.durable.cleanup.cleanup_code import (
    EXIT_METHODS,
    get_package,
    has_cleanup,
    has_compensations,
    is_unwinding,
)
from django_belay.engine.durable.cleanup.progress import find_last_outcome
from django_belay.engine.durable.history.callbacks import warn_of_lost
from django_belay.engine.durable.history.exception_records import restore_exception
from django_belay.engine.durable.history.missed_undos import replace_missed_undos
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.durable.tasks import find_owners, find_sequence
from django_belay.engine.run import CancelStage, Halt, Interrupted, Run
from django_belay.engine.services import Services
from django_belay.exceptions import Cancel, Fail, Snooze
from django_belay.records import replacement
from django_belay.records.cleanup import (
    CLEANED_UP,
    ERROR,
    INTERRUPTED,
    NEEDED,
    REACHED,
    REPLACED,
    STARTED,
    UNDONE,
    Cancellation,
    is_abort_step,
    is_compensating,
)
from django_belay.records.compensations import DECLARED, BlockResult, read_block_results
from django_belay.records.handled_error import RETRY_HINT, find_due_freeze, find_handled_error
from django_belay.records.reserved import CLEANUP, STOPPED, UNDO
from django_belay.records.step_history import Header, read_value
from django_belay.records.unfreezing import has_lost_lease
from django_belay.storage.base import NewStep

# Whether the code that began the current durable call was handling the cancellation. Threads inherit this.
_is_handling: ContextVar[bool] = ContextVar("belay_is_handling", default=False)


class Cleanup:
    """The cancellation of one run, which is either the cancelled job's own or that of its cleanup job.

    Attributes:
        job: The job whose code is running. In a cleanup job, this is the cancelled one.
        is_cleanup_job: Whether the run replays a cancelled job.
        is_due: Whether every task is blocked, so that the next one can get ``Cancel``.
        has_started: Whether this run has recorded ``STARTED``.
        tasks: The tasks that have to unwind before the run ends.
        refused: The markers to record, because the job suspended inside a block with durable cleanup.
    """

    def __init__(self, run: Run, services: Services, steps: Steps) -> None:
        self._run = run
        self._services = services
        self._steps = steps
        self.job = run.job
        has_cleanup_kind = run.job.kind.startswith(CLEANUP)
        self.is_cleanup_job = has_cleanup_kind and not is_compensating(run.job)
        # Each cancellation of a job is numbered by the entry that it adds to the job's errors.
        self._number = Cancellation.latest(run.job.id, run.job.errors).number + 1

        self._is_delivered = False
        self.is_due = False
        self.has_started = False
        self.tasks: set[asyncio.Task[Any]] = set()

        # Markers prepare for a cleanup job, which neither a cleanup job nor a read-only replay ever gets.
        self._may_mark = not (has_cleanup_kind or steps.is_read_only)
        self._markers: set[str] = set()
        self.refused: set[str] = set()
        # False if the job was interrupted outside its steps, where a replay could not get Cancel.
        self._is_replayable = True

        self._past = Past()

    @property
    def reason(self) -> str:
        return self._past.reason or self._run.cancel_reason

    @property
    def may_stop(self) -> bool:
        """Whether a handler's calls can stop the job. An extension decides on its own retries."""
        return self._may_mark and not self._run.definition.extension

    @property
    def is_requested(self) -> bool:
        """Whether the job's code is to get ``Cancel``, or has got it."""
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
            self.job, self._number, self._past = load_cancelled_job(self._run, self._services, self._steps)
        warn_of_lost(self._steps, self._run.job.id)
        if self.is_cleanup_job:
            return
        records = self._steps.history.steps
        if REPLACED in records:
            raise Cancel(replacement.CANCEL.reason)
        if not records.keys().isdisjoint(CLEANED_UP):
            raise Fail(
                "The job ran its cleanup, so it cannot continue. "
                f'For the ways to finish it, run "belay_jobs show {self.job.id}".'
            )
        if UNDONE in records:
            handled = find_handled_error(self.job, list(records.values()))
            assert handled is not None
            advice = handled.advise(self.job.id, records.values())
            raise Fail(f"The job's exception handler {handled.action}. {advice} {RETRY_HINT}")
        has_died = self._may_mark and has_lost_lease(self.job)
        if has_died and find_due_freeze(self.job.id, records.values()):  # This error freezes it instead.
            problem = "Its worker stopped after an exception handler had called a step and raised an error."
            raise Halt(problem, problem)
        self._steps.defers_cancel = NEEDED in records
        if DECLARED in records:
            self._steps.defers_cancel |= any(name.startswith(UNDO) for name in records)
            self._end_earlier_blocks()

    def _end_earlier_blocks(self) -> None:
        """Record how the blocks of a run that died have ended, before this run adds to the history."""
        for name, result in read_block_results(self._steps.history.steps.values()).items():
            if result != BlockResult.COMMITTED:
                self._steps.record_block_result(name, result)

    def _accept_interruption(self) -> None:
        """If the caller is handling ``cancel(interrupt=True)``, continue as if a step had raised ``Cancel``.

        Otherwise durable calls keep raising, and a cleanup job runs the handlers. It must if the run was still
        replaying, and so had not entered all of their blocks, or was interrupted in a step of a ``finally`` block.
        """
        if self._run.pending is not Interrupted or not self._may_mark:
            return
        error = find_handled((Interrupted, asyncio.CancelledError))
        if error is None:
            return
        history = self._steps.history
        interrupted_steps = step_field(error).get("steps", ())
        if history.is_replaying() or any(map(self._is_cleanup_step, interrupted_steps)):
            return
        if self._run.allow_cleanup():
            self._steps.is_cancel_requested = True
            self._is_delivered = True
            self._is_replayable = bool(interrupted_steps)

    def _is_cleanup_step(self, step: str) -> bool:
        """Return whether ``mark_step()`` has recorded that cleanup code called a step."""
        marker = self._steps.history.steps.get(REACHED + step)
        return marker is not None and bool(read_value(marker))

    def begin_call(self) -> None:
        """Note the start of a durable call."""
        self._accept_interruption()
        if not self.is_requested:
            return
        self.check_abandoned()
        # Its fork goes on, so there is nothing to clean up.
        if self._steps.is_replaced and self.is_delivered:
            self.deliver()
        # From now on, status checks do not raise: the handler's own calls must be able to run. In a cleanup job,
        # they concern the cleanup job itself. Save is_delivered first, because it depends on defers_cancel.
        self._is_delivered = self.is_delivered
        self._steps.defers_cancel = not self.is_cleanup_job
        # Once one task has received Cancel, the tasks that it cancels are unwinding too.
        cancellations = (Cancel, asyncio.CancelledError) if self.is_delivered else Cancel
        _is_handling.set(is_handling(cancellations))

    def find_markers(self, sequence: CallSequence, skip: int) -> list[str]:
        """Return the ``NEEDED`` records to write before a durable call, if the code around it has cleanup."""
        if self.is_requested or not self._may_mark:
            return []
        function = self._run.definition.function
        handler_depth, may_declare = stack.examine(sequence, skip + 1)
        if may_declare or has_compensations(function):
            self._steps.defers_cancel = True
        if handler_depth is None and not has_cleanup(function):
            return []
        self._steps.defers_cancel = True

        # A cleanup job can only reach a handler inside a step by running that step again. See holds_cleanup().
        steps_around_handler = sequence.parents[: handler_depth or 0]
        wanted = {NEEDED, *(f"{NEEDED}:{step}" for step in steps_around_handler)} - self._markers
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
        """Record a marker, unless it exists or the run writes none. This blocks."""
        if self.may_stop:
            with self._run.engine():
                self._record(name, value)

    def check_complete(self) -> None:
        """Report a cleanup job that may have missed some of the cancelled job's handlers."""
        report = self._steps.diverge
        if self._past.stops_at:
            report(
                f"It was cancelled in the code after {self._past.stops_at!r}, so its cleanup had to stop before that "
                "call.",
                CHECK_BY_HAND,
                is_fixable=False,
            )
            return
        history = self._steps.history
        unreached = self._steps.earlier_calls.find_unreached()
        if unreached:
            report(
                f"Its cleanup did not reach {unreached!r}, which the cancelled job reached.", CHECK_BY_HAND
            )
        elif not (self._is_delivered or self.has_started or STARTED in history.steps):
            report("Its cleanup did not reach the call at which it was cancelled.", CHECK_BY_HAND)

    def wake_forks(self) -> None:
        """If this is a cleanup job, tell the forks that wait for it that its work is done. This blocks."""
        job, services = self._run.job, self._services
        if job.kind.startswith(CLEANUP) and not self._steps.is_read_only:
            with self._run.engine():
                signal = partial(services.storage.put_signal, job_scope(job.id), STOPPED, None)
                self._steps.retry(lambda: signal(now=services.clock.now()))

    def end_missed_undos(self) -> None:
        """If the job has returned after it was aborted and retried, remove the warnings of that abort. This blocks."""
        job, services = self._run.job, self._services
        if not job.errors or self._steps.is_read_only or not self._steps.has_history:
            return
        if any(map(is_abort_step, self._steps.names())):
            with self._run.uninterrupted():
                self._steps.retry(
                    lambda: replace_missed_undos(services.storage, job, [], services.clock.now())
                )

    def note_refusal(self, sequence: CallSequence) -> None:
        """Note a durable call that was refused because the job is suspending.

        Parking unwinds the job, so this finds ``finally`` blocks that are not evident from the job's source.
        """
        if self._may_mark and (sys.exception() is not None or self.is_caller(sequence)):
            self.refused.update([NEEDED], (f"{NEEDED}:{step}" for step in sequence.parents))

    def is_caller(self, sequence: CallSequence) -> bool:
        """Return whether the code that began the current durable call is cleanup code."""
        if _is_handling.get():
            return True
        if any(outer.handles_cancel for outer in find_sequence(sequence).chain()):
            return True

        # Without an exception, the call may still be in a finally block or an __exit__() method.
        task_stacks = [list(list_frames(task.get_coro())) for task in find_owners(sequence)]
        own_frames = [*stack.list_own_frames(), *chain(*task_stacks[:1])]
        # Only the caller's own task counts: an outer one is also leaving a block while its TaskGroup does
        # ordinary work.
        if any(frame.f_code.co_name in EXIT_METHODS for frame in own_frames):
            return True
        # Once the job has received Cancel, an outer task may be unwinding although this one started earlier.
        outer_stacks = () if self._is_delivered else task_stacks[1:]
        package = get_package(self._run.definition.function)
        return any(is_unwinding(frame, package) for frame in chain(own_frames, *outer_stacks))

    def holds_cleanup(self, step: str, function: Callable[..., Any]) -> bool:
        """Return whether an unfinished step must run again, because the job was cancelled inside its cleanup."""
        if step == self._past.stops_at:
            return False
        has_made_calls = any(name in self._past.records for name in self._steps.history.nested_in(step))
        if not has_made_calls:
            return False
        return f"{NEEDED}:{step}" in self._past.records or has_cleanup.__wrapped__(function)

    def replay_error(self, step: str) -> None:
        """Raise the exception of a ``ctx.step()`` call that the cancelled job handled, instead of repeating it."""
        record = ERROR + step
        if record in self._past.records and record not in self._steps.history.used:
            self._steps.skip(step)
            raise restore_exception(read_value(self._steps.find(record)), self._services)  # type: ignore[arg-type]

    def is_past(self, wait: Wait[object], sequence: CallSequence) -> bool:
        """Return whether the cancelled job got past a wait without recording its outcome.

        Its later records show that, unless the caller is a subtask: they could then belong to another task.
        """
        if not wait.is_implied or len(find_owners(sequence)) > 1:
            return False
        return any(name in self._past.records for name in self._steps.history.unused())

    def is_at_cancellation(self) -> bool:
        """Return whether concurrent tasks have replayed all that they can without getting ``Cancel``.

        The remaining records were made by an earlier try at the cleanup.
        """
        history = self._steps.history
        if not self.is_cleanup_job or history.is_replayed:
            return False
        return history.position >= len(self._past.records)

    def deliver(self) -> NoReturn:
        """Raise ``Cancel`` in the job's code."""
        self._is_delivered = True
        self.is_due = False
        if not self.is_cleanup_job:  # It only replays another job's cancellation.
            self._run.advance_cancel(CancelStage.RAISED)
        raise Cancel(self.reason)

    @property
    def must_start(self) -> bool:
        """Whether ``start()`` has anything to record."""
        if self.has_started:
            return False
        return self.is_cleanup_job or (self.is_delivered and self._may_mark)

    def start(self) -> None:
        """Record that the cleanup is about to undo the job's work, so that a retry cannot continue. This blocks."""
        if self._steps.is_replaced:
            self.deliver()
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
        """Record ``STARTED`` in the cancelled job's history. Snooze if that job has been retried meanwhile."""
        services = self._services
        step = NewStep(name=STARTED, value=envelope.encode(self._number))
        written = self._steps.retry(
            lambda: services.storage.put_step(self.job.id, step, now=services.clock.now())
        )
        state = written.status.state
        if not is_terminal(state) or state == "succeeded":
            raise Snooze(services.clock.now() + timedelta(seconds=services.options.sweep_interval_s))

    def finish(self, *, is_done: bool) -> None:
        """Record whether the job needs a cleanup job if it ends as cancelled. This blocks."""
        with self._run.engine():
            self._steps.defers_cancel = True  # The status that these writes return must not raise Cancel.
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
        owners = find_owners(sequence)
        self._cleanup = cleanup
        self._depth = len(owners)
        cleanup.tasks.update(owners)

    def poll(self) -> bool:
        return self._cleanup.is_due or self._cleanup.is_at_cancellation()

    def prepare_to_park(self, *, is_alone: bool) -> bool:
        """Make the next poll succeed, so that the job gets ``Cancel`` instead of parking."""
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
