"""One execution of a claimed job, and how it is interrupted.

A thread cannot be killed. It can be given an asynchronous exception, which is only
safe while it executes the job's own code: inside a driver call it would arrive late or
leave a connection in use. So a run knows whether it is in user code, and both the
flag and the delivery happen under the run's lock; everywhere else the interrupt waits
for the next border between engine and job.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from typing import Any

from django_belay.contract.job import Job, Lease, Step
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import LeaseLost, Shutdown, Timeout
from django_belay.registry import JobDefinition

# Only these are raised from outside; each can be built without arguments.
Interruption = type[Timeout] | type[LeaseLost] | type[Shutdown]

_set_async_exc: Callable[..., int] = ctypes.pythonapi.PyThreadState_SetAsyncExc


class _TakenBack(BaseException):
    """Stands in for an interrupt that is not to arrive."""


def _take_back(thread_id: int) -> None:
    """Take back an interrupt of the calling thread that may be on its way.

    Without another in its place CPython would look for it for ever: each call in the process is slower then,
    and on Python 3.11 one that is traced, by a debugger or for its coverage, never begins.
    """
    try:
        _set_async_exc(ctypes.c_ulong(thread_id), ctypes.py_object(_TakenBack))
        while True:  # it arrives at once
            pass
    except _TakenBack:
        pass


class Resource:
    """Something outside the interpreter that must stop with an attempt, such as a query or a program."""

    def prepare_to_stop(self) -> None:
        """Note what is running, before the job's code is interrupted and starts to clean up."""

    def stop(self) -> None:
        """Stop the work in progress. This may block, and may be called again from any thread."""

    def revoke(self) -> None:
        """Take the resource away from code that did not stop."""


current_run: ContextVar[Run | None] = ContextVar("belay_run", default=None)


def active_run() -> Run | None:
    """Return the unfinished run that the calling code belongs to, if any."""
    run = current_run.get()
    return None if run is None or run.has_ended or run._is_forked() else run


class Run:
    """A claimed job in a thread: its fence, its definition, its interrupts.

    Attributes:
        claimed_at: The claim's ``now``; equal to ``started_at`` on a first run (rule 17).
        journal: The job's steps where they were read with those of others, before the run began.
        resources: What must stop when the run is interrupted, by any key.
        is_abandoned: Whether the attempt was finished although its code had not stopped.
    """

    __slots__ = (
        "_ended",
        "_in_user_code",
        "_lock",
        "_pending",
        "_process_id",
        "_sent",
        "_thread_id",
        "_waited",
        "claimed_at",
        "definition",
        "is_abandoned",
        "job",
        "journal",
        "lease",
        "resources",
    )

    def __init__(self, job: Job, definition: JobDefinition, *, claimed_at: datetime) -> None:
        self.job = job
        self.definition = definition
        self.lease = Lease.of(job)
        self.claimed_at = claimed_at
        self.journal: Sequence[Step] | None = None
        self._lock = threading.Lock()
        self._process_id = os.getpid()
        self._thread_id = 0
        self._in_user_code = False
        self._pending: Interruption | None = None
        self._sent = False
        self._ended = False
        self.resources: dict[object, Resource] = {}
        self.is_abandoned = False
        # The duration of completed waits, and the start of the current one.
        self._waited: tuple[float, float | None] = (0.0, None)

    @property
    def is_first(self) -> bool:
        """Whether no run was before this one, so that no step can be journaled (rule 17).

        ``started_at`` decides. A clock that stands still, as in tests, may give two claims
        one instant; then whatever an earlier run can have left behind speaks against it.
        """
        job = self.job
        return (
            job.started_at == self.claimed_at
            and job.attempt == 1
            and not job.errors
            and (job.ready_at is None or job.ready_at < self.claimed_at)
        )

    @property
    def has_ended(self) -> bool:
        return self._ended

    @property
    def is_interrupted(self) -> bool:
        """Whether it was told to stop."""
        return self._pending is not None

    @property
    def leases(self) -> Sequence[Lease]:
        """What it holds: one job, or those of a chunk."""
        return (self.lease,)

    @property
    def pending(self) -> Interruption | None:
        """The reason why the run was interrupted."""
        return self._pending

    @property
    def waited_s(self) -> float:
        """The time that does not count toward the job's timeout."""
        total_s, since = self._waited
        return total_s if since is None else total_s + time.monotonic() - since

    # -- called by the run's own thread ----------------------------------------

    def begin(self) -> None:
        """Enter user code for the first time; raises what is pending."""
        self._thread_id = threading.get_ident()
        self.enter_user_code()

    def enter_user_code(self) -> None:
        """From here on an interrupt is delivered at once; raises what came before."""
        self._allow()
        if self._pending is not None:
            self.leave_user_code()

    def leave_user_code(self) -> None:
        """From here on an interrupt waits; raises the one that is pending."""
        self._forbid()
        if self._pending is not None:
            raise self._pending

    def end(self) -> None:
        """The job's code has returned or raised; nothing is delivered any more. Never raises twice."""
        with self._lock:
            self._ended = True
        self._forbid()

    def end_fork(self) -> None:
        """End a process that the job forked and let come back: the job's end is its parent's."""
        if self._is_forked():
            os._exit(1)

    def check(self) -> None:
        """Raise the interrupt that is pending, if any."""
        if self._pending is not None:
            raise self._pending

    def engine(self) -> _EngineCall:
        """A block of engine code within the job's; interrupts wait for its borders."""
        return _EngineCall(self)

    def uninterrupted(self) -> _Uninterrupted:
        """A block of engine code that no interrupt keeps from its end."""
        return _Uninterrupted(self)

    @contextmanager
    def timeout_paused(self) -> Iterator[None]:
        """Exclude a block from the job's timeout."""
        self._waited = (self.waited_s, time.monotonic())
        try:
            yield
        finally:
            self._waited = (self.waited_s, None)

    def user_code(self) -> _UserCode:
        """A block of the job's code within an engine block."""
        return _UserCode(self)

    # -- called by other threads ---------------------------------------------------

    def interrupt(self, reason: Interruption) -> bool:
        """Make the run stop: at once in user code, else at the next border.

        The first reason stays; calling again sends it again, to a job that swallowed it.

        Returns:
            Whether the run had not ended yet.
        """
        if self._ended:
            return False
        resources = self._prepare_to_stop()
        with self._lock:
            if self._ended:
                return False
            if self._pending is None:
                self._pending = reason
            if self._in_user_code:
                self._deliver(self._pending)
        for resource in resources:
            with suppress(RuntimeError):  # No thread is available; stop_resources() runs later.
                threading.Thread(
                    target=call_hook, args=(resource.stop,), name="belay-stop", daemon=True
                ).start()
        return True

    def abandon(self) -> bool:
        """Take over finishing the attempt from code that does not stop. Return false if it has stopped."""
        with self._lock:
            if self._ended or self.is_abandoned:
                return False
            self.is_abandoned = True
            return True

    def stop_resources(self) -> None:
        """Stop the attempt's queries and programs, and wait for that."""
        for resource in self._prepare_to_stop():
            call_hook(resource.stop)
            if self.is_abandoned:
                call_hook(resource.revoke)

    def _prepare_to_stop(self) -> list[Resource]:
        resources = list(self.resources.values())
        for resource in resources:
            call_hook(resource.prepare_to_stop)
        return resources

    def _deliver(self, reason: Interruption) -> None:
        self._sent = True
        _set_async_exc(ctypes.c_ulong(self._thread_id), ctypes.py_object(reason))

    def _is_forked(self) -> bool:
        return os.getpid() != self._process_id

    # -- the flag --------------------------------------------------------------------

    def _allow(self) -> None:
        if threading.get_ident() == self._thread_id:
            with self._lock:
                self._in_user_code = True

    def _forbid(self) -> None:
        # A thread that the job itself started may call the engine too; the flag is not its own.
        if threading.get_ident() != self._thread_id:
            return
        with self._lock:
            self._in_user_code = False
            if self._sent:
                # Sent, perhaps not delivered yet: take it back, it is raised in order instead.
                self._sent = False
                _take_back(self._thread_id)


class _EngineCall:
    """Leaves user code and enters it again; a pending interrupt is raised at both borders."""

    __slots__ = ("_run",)

    def __init__(self, run: Run) -> None:
        self._run = run

    def __enter__(self) -> None:
        if self._run._is_forked():
            raise RuntimeError(
                "a process that a job forked cannot use its ctx: the connections are its parent's"
            )
        self._run.leave_user_code()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        if error is None:
            self._run.enter_user_code()
        else:
            self._run._allow()  # the error itself is what the job sees next


class _Uninterrupted:
    """Engine code that must run to its end, such as a commit; raises at no border."""

    __slots__ = ("_run", "_was_allowed")

    def __init__(self, run: Run) -> None:
        self._run = run
        self._was_allowed = run._in_user_code

    def __enter__(self) -> None:
        self._run._forbid()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        if self._was_allowed:
            self._run._allow()


class _UserCode:
    """The job's code within engine code."""

    __slots__ = ("_run",)

    def __init__(self, run: Run) -> None:
        self._run = run

    def __enter__(self) -> None:
        self._run.enter_user_code()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        self._run._forbid()
