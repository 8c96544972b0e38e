"""Find the job of a ``@step`` call in a plain thread, which inherits no context variables.

``durable/pools.py`` wraps ``Thread.start()``, and notes the code that started each thread. The thread is part of that job
only during its ``@step`` calls, because libraries also start threads that serve the whole process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import CancelledError
from contextlib import ExitStack
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from django_belay.engine.caller.blocks import block
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.sequences import CallSequence, current_sequence
from django_belay.engine.run import current_run
from django_belay.exceptions import Cancel, Interrupt, Park, Snooze

if TYPE_CHECKING:
    from django_belay.engine.durable.durable_run import DurableRun

_STOPPED = "The job that started this thread has stopped, so the thread can't continue with its steps."


class Threads:
    """The plain threads of one run. They can outlive it, so ``close()`` forgets the run.

    Attributes:
        may_call: Whether one of them has called a step, or is not a daemon like those that libraries start.
    """

    def __init__(self, job_run: DurableRun) -> None:
        self._job_run: DurableRun | None = job_run
        self._changed = threading.Condition()
        self._running = 0
        self._is_suspended = self.may_call = False

    def begin_call(self) -> DurableRun | None:
        """Count a call and return its run, unless that has ended. A suspended job makes the call when it resumes."""
        with self._changed:
            if self._is_suspended:
                raise CancelledError(_STOPPED)
            if self._job_run:
                self._running += 1
                self.may_call = True
            return self._job_run

    def end_call(self) -> None:
        with self._changed:
            self._running -= 1
            self._changed.notify_all()

    def close(self, error: BaseException | None, *, waits: bool) -> None:
        """Note that the job's function has ended. With ``waits``, block until the calls in progress are recorded."""
        with self._changed:
            try:
                while waits and self._running:
                    self._changed.wait(0.1)  # A timeout can only interrupt the job between two waits.
            finally:
                job_run, self._job_run = self._job_run, None
                stop = job_run.calls.stop if job_run and job_run.has_calls else None
                self._is_suspended |= isinstance(stop or error, Park | Snooze)


class Starter(NamedTuple):
    """The job that has started a thread.

    Attributes:
        sequence: It has no owner, so each call is identified by its arguments, whichever thread makes it.
    """

    threads: Threads
    sequence: CallSequence

    def call(self, function: Callable[[], Any]) -> Any:
        with self._joined():
            return function()

    async def call_async(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        with self._joined():
            return await function()

    @block
    def _joined(self) -> Generator[None, None, None]:
        with ExitStack() as stack:
            values: dict[ContextVar[Any], object] = {_is_in_call: True}
            job_run = self.threads.begin_call()
            if job_run:
                stack.callback(self.threads.end_call)
                values |= {
                    current_job_run: job_run,
                    current_run: job_run.run,
                    current_sequence: self.sequence,
                }
            for variable, value in values.items():
                stack.callback(variable.reset, variable.set(value))
            try:
                yield
            except Interrupt as interrupt:
                # A thread that serves a queue only survives an Exception, and the job may be waiting for its answer.
                if job_run and not isinstance(interrupt, Cancel):
                    job_run.calls.request_stop(interrupt)
                raise CancelledError(_STOPPED) from None


starters: WeakKeyDictionary[threading.Thread, Starter] = WeakKeyDictionary()
_is_in_call: ContextVar[bool] = ContextVar("belay_is_in_thread_call", default=False)


def find_starter() -> Starter | None:
    """Return the job that has started the calling thread, unless the caller is inside one of the thread's steps."""
    return starters.get(threading.current_thread()) if starters and not _is_in_call.get() else None
