"""Begin and end a run's durable calls, and keep it from making more once it must stop."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any

from django_belay.engine.caller.current import find_caller
from django_belay.engine.caller.sequences import CallSequence, get_sequence
from django_belay.engine.caller.threads import find_starter
from django_belay.engine.durable.arguments.state import ArgumentState
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.backoffs import Backoffs
from django_belay.engine.durable.calls.deferred import DeferredRecords
from django_belay.engine.durable.calls.handlers import Entrance, HandlerMissed, Handlers
from django_belay.engine.durable.calls.keys import Keys
from django_belay.engine.durable.calls.numbering import Numbering
from django_belay.engine.durable.calls.shared_data import SharedData, has_threads
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.engine.durable.calls.unloaded_classes import UnloadedClasses
from django_belay.engine.durable.cleanup.cancellation import Cleanup
from django_belay.engine.durable.history.index import History
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.suspension import BranchBlocked
from django_belay.engine.durable.tasks import find_pool_call, find_sequence, get_path
from django_belay.engine.endings.mismatches import note_difference
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import (
    Cancel,
    Fail,
    Interrupt,
    LeaseLost,
    Park,
    ReplayDiverged,
    Snooze,
    StepMismatch,
)
from django_belay.records.compensations import without_repeats
from django_belay.records.reserved import GAP, PATCH
from django_belay.records.step_history import Header, join_path, read_value, unwrap

#: Whether this thread is making a call for an asyncio task, which handles failures and suspension itself.
called_from_task: ContextVar[bool] = ContextVar("belay_called_from_task", default=False)


class Refused(Interrupt):
    """Unwinds the job from a call that may repeat its work, or build on undone work. The run then ends with its ``stop``.

    An ``except Exception`` block would get that error, and could pay by other means or request a refund.
    """


class SimulatedCrash(Snooze):
    """Ends a run between two durable calls, for ``drain(interrupt=True)``."""


class _DurableCall:
    __slots__ = ("_calls", "_is_direct")

    def __init__(self, calls: Calls, is_direct: bool) -> None:
        self._calls, self._is_direct = calls, is_direct

    def __enter__(self) -> None:
        self._calls.deferred.record_caught()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self._calls.simulate_crash()
        elif isinstance(error, Park | Snooze | BranchBlocked):
            if self._is_direct:
                self._calls.request_stop(error)
            if not isinstance(error, BranchBlocked | SimulatedCrash):
                path_checks.check_transaction(self._calls)


class Calls:
    """The parts of one run that its durable calls share, and the reason why it must stop, if any.

    Attributes:
        creation_lock: Held to create a part of the run on first use.
        refused: The steps that a refused call was in, and ``""`` for the job's function. These may not go on.
        pool_calls: The futures of the run's unfinished calls in thread pools.
        background: The prefixes of the calls in the tasks that were still running when the job returned.
        repeats: The work outside steps that a replay may have repeated, once there is any.
        begun: A number that grows with each durable call.
        on_return: What to call if an async job returns while its tasks are running, as to give a message back.
        effects: The run's side effects, once it has needed them.
        is_polling: Whether the job's own code has snoozed it.
    """

    def __init__(self, run: Run, services: Services, steps: Steps, root: CallSequence) -> None:
        self._run, self._services = run, services
        self.steps = steps
        self.cleanup = Cleanup(run, services, steps)
        self.backoffs = Backoffs(run, services, steps)
        self.numbering = Numbering(steps, root)
        self.creation_lock = threading.Lock()
        self.root = root
        self._stop: BaseException | None = None
        self.refused: set[str] = set()
        self.deferred = DeferredRecords(run, steps, root)
        self.handlers = Handlers(steps, self.deferred, may_record=self.cleanup.may_stop)
        self.begun = 0
        self.repeats: path_checks.RepeatedInsert | None = None
        self.pool_calls: set[Future[Any]] = set()
        self.background: tuple[str, ...] = ()
        self.effects: SideEffects | None = None
        self.is_polling = False
        self.arguments = ArgumentState()
        self.shared = SharedData(steps)
        self.unloaded = UnloadedClasses()
        self.on_return: set[Callable[[], None]] = set()
        self._keys: Keys | None = None

    @property
    def history(self) -> History:
        return self.steps.history

    @property
    def keys(self) -> Keys:
        if self._keys is None:
            with self.creation_lock:
                if self._keys is None:
                    self._keys = Keys(self.steps)
        return self._keys

    @property
    def sequence(self) -> CallSequence:
        return get_sequence(self.root)

    @property
    def stop(self) -> BaseException | None:
        """The suspension or error that ends the run, even if the job's code catches it.

        ``request_stop()`` keeps the first reason, because later ones come from unwinding. ``replace_stop()`` is for
        errors that must not be hidden, such as a divergence or an unreadable history, and for the final park.
        ``close()`` turns any reason into ``LeaseLost``.
        """
        return self._stop

    def request_stop(self, reason: BaseException) -> BaseException:
        """Stop the run unless it is already stopping, and return the reason that applies."""
        self._stop = self._stop or reason
        return self._stop

    def replace_stop(self, reason: BaseException) -> BaseException:
        """Stop the run for this reason instead of any earlier one, and return it."""
        self._stop = reason
        return reason

    def clear_stop(self) -> None:
        """Let the run continue, because only one branch of a race was blocked."""
        self._stop = None

    def finish(self, error: BaseException | None) -> None:
        """Handle the end of the job's function, which raised ``error`` or returned."""
        if self.unloaded and not self._run.is_interrupted:
            self.check_classes(())
        if error is None or not (error is self._stop or self._run.is_interrupted):
            self.check_stop()
        if error is None:
            self.root.unawaited.check()
            if self.shared.pending and not has_threads(self):
                self.shared.restart_if_hidden(self)
            self.background = tuple(f"{get_path(task)}/" for task in list(self.root.live_tasks))
            self.deferred.mark_caught_after_return()
            return
        if isinstance(error, Exception | Cancel | Fail | Park | Snooze) and not self._run.is_interrupted:
            self.root.unawaited.check("ctx.on_abort")  # Other calls may only have been interrupted.
            self.root.unawaited.check("ctx.withdraw_undo")

    def start_new_run(self) -> None:
        """End the run for a new one, unless that would roll back a step or interrupt a cleanup."""
        if not (self.cleanup.is_requested or self.steps.find_uncommitted()):
            raise self.request_stop(path_checks.RetryInNewRun(self._services.clock.now()))

    def diverge(self, problem: str, cure: str) -> None:
        """Raise ``ReplayDiverged``, unless it was accepted or the run is read-only. This does not block."""
        if cure == path_checks.CURE and GAP in self.history.steps:
            cure = path_checks.AFTER_RESTORE
        try:
            self.steps.diverge(problem, cure)
        except ReplayDiverged as error:
            self.replace_stop(error)
            raise

    def mismatch(self, error: Exception, difference: str) -> Exception:
        """Return an error that shows that the code doesn't match the history, and stop a worker's run with it."""
        if GAP in self.history.steps:
            error.args = (
                f"Job {self._run.job.id} left its step history. {difference} {path_checks.AFTER_RESTORE}",
            )
        note_difference(error, difference)
        if not self.steps.is_read_only:
            self.request_stop(error)
        return error

    def note_restored(self, error: Exception, parents: tuple[str, ...]) -> Exception:
        """Note and return a recorded exception that is about to be raised again, inside these steps.

        The frame that raises it must not have it in a variable, because that cycle would delay its release.
        """
        self.deferred.failures.add(error)
        self.unloaded.add(error, parents)
        return error

    def check_classes(self, parents: tuple[str, ...]) -> None:
        """Stop the run if a recorded exception may have missed a handler in the code inside these steps."""
        if self._stop is not None:
            return
        if path := self.unloaded.find_late(parents, is_concurrent=path_checks.is_concurrent(self)):
            problem = f"loaded the class {path} only after a step's recorded exception of that class was raised again."
            error = StepMismatch(
                f"Job {self._run.job.id} {problem} If every run does so, load the class before the step is called."
            )
            raise self.request_stop(self.mismatch(error, f"It {problem}"))

    def close(self) -> None:
        """Forget the run's exceptions. Code that outlives a stopped run still cannot call steps."""
        self.deferred.close()
        self.unloaded.clear()
        self.effects = None
        self._stop = self._stop and LeaseLost()
        self.arguments.close()
        self.shared.close()

    def durable(self, has_begun: bool = False) -> _DurableCall:
        """Return the block of a durable call in synchronous code. This calls ``begin_call()`` unless ``has_begun``."""
        is_direct = not called_from_task.get()
        if is_direct and not has_begun:
            self.begin_call()
        return _DurableCall(self, is_direct)

    def note_reached(self, call: str) -> None:
        """Let a test compare the job's variables with those that it had at this call in earlier runs."""
        if self._services.crash_test and not path_checks.is_concurrent(self):
            self._services.crash_test.check_variables(call)

    def simulate_crash(self, *, is_before_step: bool = False) -> None:
        """Let a test end the run after its latest record, or before a step's function. This does not block."""
        test = self._services.crash_test
        if test is None or self._stop or self.steps.is_cancel_requested:
            return
        before = self.sequence.path if is_before_step else ""
        last = next(reversed(self.history.steps), "")
        is_reached = before or last in self.history.used
        # The next run can declare a compensation again under a new name, which must not be a new point.
        point = f"before {before}" if before else f"after {without_repeats(last)}"
        if last and is_reached and test.should_crash(point):
            self.deferred.mark_caught_before_parking()
            raise self.replace_stop(SimulatedCrash(self._services.clock.now()))

    def check_suspended(self) -> None:
        """Like ``check_stop()``, but remember that a cleanup job must make the call if the job is cancelled."""
        if self._stop is not None and isinstance(self._stop, Park | Snooze | BranchBlocked):
            self.cleanup.note_refusal(self.sequence)
        self.check_stop()

    def begin_call(self, skip: int = 1) -> CallSequence:
        """Check that the job may make a durable call, which moves it past the outcomes that it has observed.

        Return the caller's sequence. The ``skip`` innermost callers are the engine's, and so have no cleanup code.
        """
        self.check_suspended()
        self.begun += 1
        if self.repeats:
            self.repeats.check(self)
        self.cleanup.begin_call()
        sequence = get_sequence(self.root)
        if self.unloaded:
            self.check_classes(sequence.parents)
        for name in self.cleanup.find_markers(sequence, skip + 1):
            self.deferred.add_marker(name)
        self.deferred.mark_passed()
        if self.shared.pending and not sequence.is_task:
            self.shared.check(self)
        return sequence

    def check_cancel(self) -> None:
        """Raise ``Cancel`` before a short call that has no record, unless it is cleanup. This blocks."""
        if self.cleanup.is_requested:
            if not self.cleanup.is_caller(self.sequence):
                self.cleanup.deliver()
            self.cleanup.start()

    def check_replaced(self) -> None:
        """Raise ``Cancel`` instead of a side effect outside a step, if the job's fork is going to have that effect."""
        if self.steps.is_replaced and not self.sequence.parents:
            self.cleanup.deliver()

    def check_stop(self) -> None:
        """Keep ``finally`` blocks and exception handlers from running steps while the job is stopping."""
        if self._stop is not None:
            raise self._stop
        self.steps.divergences.check()

    def note_call(self, name: str) -> None:
        """Note a ``ctx.step()`` call or a spawn that is about to begin, in case a handler makes it."""
        if self._stop is not None:
            return
        sequence = find_sequence(self._find_thread() or self.sequence)
        if handlers := self.handlers.find(sequence):
            self.handlers.note_call(name, sequence, handlers)
        elif self.steps.has_history and self.history.loaded:
            self.check_handler(self.handlers.find_missed(sequence, name))

    def _find_thread(self) -> CallSequence | None:
        """Return the sequence of a thread that has the job's ``ctx``, but not its context variables."""
        if find_caller():
            return find_pool_call(self.root)
        starter = find_starter()
        return starter.sequence if starter and self.root in starter.sequence.chain() else None

    def miss_handler(self, entrance: Entrance | None) -> HandlerMissed | None:
        """Stop the run if it has missed a handler, unless it is being cancelled. Return the error that ends it."""
        if entrance is None or self.cleanup.is_requested:
            return None
        error = HandlerMissed.create(self._run.job.id, entrance.call)
        self.refused.update(["", *self.sequence.parents])
        self.request_stop(error)
        return error

    def check_handler(self, missed: Entrance | None) -> None:
        if self.miss_handler(missed):
            raise Refused

    def restart(self, parent: str) -> None:
        """Prepare to call a step's function again in this run, so that it repeats its calls."""
        self.deferred.drop(parent)
        for name in self.history.nested_in(parent):
            self.steps.untrack_name(name)
            self.numbering.named.pop(name, None)
            self.numbering.failed_tries.pop(name, None)

    def patched(self, name: str) -> bool:
        """Record and return whether to run the new code."""
        parents = self.sequence.parents
        parent = parents[-1] if parents else None
        step = PATCH + join_path(parent or "", name)
        with self.durable(), self._run.engine():
            recorded = self.steps.find(step)
            if recorded:
                return bool(read_value(recorded))
            is_new = not (any(self.history.unused(parent)) or self.keys.has_unreached(parent))
            return bool(unwrap(self.steps.record(step, Header(parents=parents).wrap(is_new))))
