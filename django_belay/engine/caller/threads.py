"""Find the job of a step or an enqueue in a plain thread, which inherits no context variables.

``durable/pools.py`` wraps ``Thread.start()``, and notes the code that started each thread. The thread works for that code
unless it is declared a daemon. A daemon may serve the whole process, so nothing says whose call it is making. Its calls
are never recorded or interrupted, and the job that started it is frozen before it would repeat them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from django_belay.engine.caller.blocks import block
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.sequences import CallSequence, current_sequence
from django_belay.engine.run import current_run
from django_belay.exceptions import Cancel, Interrupt, LeaseLost, Park, Snooze

if TYPE_CHECKING:
    from django_belay.engine.durable.durable_run import DurableRun


class Threads:
    """The plain threads of one run. They can outlive it, so ``close()`` forgets the run.

    Attributes:
        may_call: Whether one of them is not a daemon.
        unrecorded: The name of a step that a daemon has called, by the steps in which that daemon was started.
    """

    def __init__(self, job_run: DurableRun) -> None:
        self._job_run: DurableRun | None = job_run
        self._changed = threading.Condition()
        self._running = 0
        self._is_suspended = self.may_call = False
        self._parents: set[str] = set()
        self._finished: set[str] = set()
        self.unrecorded: dict[tuple[str, ...], str] = {}

    @property
    def is_open(self) -> bool:
        return self._job_run is not None

    def add(self, parents: tuple[str, ...], *, is_daemon: bool) -> None:
        """Note a thread that is started inside the steps ``parents``."""
        with self._changed:
            self._parents.update(parents)
            self.may_call |= not is_daemon

    def is_detached(self, parents: tuple[str, ...]) -> bool:
        """Return whether a thread has outlived a step that started it, so that no later run starts it again."""
        job_run = self._job_run
        return any(name in (job_run.steps.history.steps if job_run else self._finished) for name in parents)

    def begin_call(self, parents: tuple[str, ...]) -> DurableRun | None:
        """Count a call and return its run, unless that has ended. A suspended job makes the call when it resumes."""
        with self._changed:
            if self.is_detached(parents):
                return None
            if self._is_suspended:
                raise LeaseLost
            if self._job_run:
                self._running += 1
            return self._job_run

    def end_call(self) -> None:
        with self._changed:
            self._running -= 1
            self._changed.notify_all()

    def note_unrecorded(self, step: str, sequence: CallSequence) -> None:
        """Note that a daemon is about to call a step."""
        job_run = self._job_run
        if job_run and not self.is_detached(sequence.parents):
            self.unrecorded.setdefault(sequence.parents, step)
            if sequence.handling:
                job_run.note_daemon_call(step, sequence)

    def find_repeated(self) -> str | None:
        """Return a step that a daemon has called, and that another run would call again."""
        calls = self.unrecorded.copy().items()
        return next((step for parents, step in calls if not self.is_detached(parents)), None)

    def close(self, error: BaseException | None, *, waits: bool) -> None:
        """Note that the job's function has ended. With ``waits``, block until the calls in progress are recorded."""
        with self._changed:
            try:
                while waits and self._running:
                    self._changed.wait(0.1)  # A timeout can only interrupt the job between two waits.
            finally:
                self._finished = {name for name in self._parents if self.is_detached((name,))}
                job_run, self._job_run = self._job_run, None
                stop = job_run.calls.stop if job_run and job_run.has_calls else None
                self._is_suspended |= isinstance(stop or error, Park | Snooze)


class Starter(NamedTuple):
    """The job that has started a thread.

    Attributes:
        sequence: It has no owner, so each call is identified by its arguments, whichever thread makes it.
        is_daemon: Whether the thread, or one between it and the job, is declared a daemon.
    """

    threads: Threads
    sequence: CallSequence
    is_daemon: bool

    def call[T](self, function: Callable[[], T]) -> T:
        with self._joined():
            return function()

    async def call_async(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        with self._joined():
            return await function()

    @block
    def _joined(self) -> Generator[None]:
        with ExitStack() as stack:
            values: dict[ContextVar[Any], object] = {_is_in_call: True}
            job_run = self.threads.begin_call(self.sequence.parents)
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
                # It only ends this thread, so the job's other code must get it too.
                if job_run and not isinstance(interrupt, Cancel):
                    job_run.calls.request_stop(interrupt)
                raise


starters: WeakKeyDictionary[threading.Thread, Starter] = WeakKeyDictionary()
_is_in_call: ContextVar[bool] = ContextVar("belay_is_in_thread_call", default=False)


def start_own_thread(thread: threading.Thread) -> None:
    """Start a thread of the engine from a job's code, without making that job its starter."""
    Context().run(thread.start)


def find_starter() -> Starter | None:
    """Return the job that has started the calling thread, unless the caller is inside ``Starter.call()``."""
    return starters.get(threading.current_thread()) if starters and not _is_in_call.get() else None


def find_owner() -> Starter | None:
    """Like ``find_starter()``, but only while the thread works for that job. A repeated enqueue is better than a lost one."""
    starter = find_starter()
    return starter if starter and not starter.is_daemon and starter.threads.is_open else None
