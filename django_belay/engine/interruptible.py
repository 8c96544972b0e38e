"""Interrupt a job's code from another thread.

A thread cannot be killed, but it can be sent an asynchronous exception. That is only safe in the job's own
code: inside a database driver, the exception would arrive late or leave a connection in use. A run therefore
tracks whether it is in job code, and holds a lock both to change that flag and to deliver an exception.
Outside job code, an interrupt stays pending until control next passes between the engine and the job.
"""

import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any, Self

from django_belay._compat.cpython import discard_sent_exception, raise_in_thread
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import Interrupt

#: ``Timeout``, ``LeaseLost``, ``Shutdown`` or ``Interrupted``. Python instantiates it without arguments.
Interruption = type[Interrupt]


class Resource:
    """Something outside the interpreter that must stop with an attempt, such as a query or a program."""

    def is_in_transaction(self) -> bool:
        """Return whether this is a connection with an open transaction. Any thread may ask."""
        return False

    def is_scarce(self) -> bool:
        """Return whether another job is waiting for such a resource. Any thread may ask."""
        return False

    def prepare_to_stop(self) -> None:
        """Record the work in progress, before the job's code is interrupted and starts to clean up."""

    def stop(self) -> None:
        """Stop the work in progress. This may block, and may be called again from any thread."""

    def recover(self) -> None:
        """Make the resource usable again, in the thread of a step that was interrupted."""

    def revoke(self) -> None:
        """Take the resource away from code that did not stop."""


class Interruptible:
    """The part of a ``Run`` that delivers interrupts. It is a base class so that a job needs no further object.

    Attributes:
        pending: The reason why the run was interrupted.
        has_begun: Whether control has passed to the job's code.
        is_abandoned: Whether the attempt was finished although its code had not stopped.
        resources: The resources to stop when the run is interrupted, under arbitrary keys.
        timed_steps: The run of the outermost step with a timeout in each thread, by thread ID.
    """

    __slots__ = (
        "_lock",
        "_process_id",
        "_sent",
        "_thread_id",
        "has_begun",
        "has_ended",
        "in_user_code",
        "is_abandoned",
        "pending",
        "resources",
        "timed_steps",
    )

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process_id = os.getpid()
        self._thread_id = 0
        self.in_user_code = False
        self.pending: Interruption | None = None
        self._sent = False
        self.has_begun = self.has_ended = self.is_abandoned = False
        self.resources: dict[object, Resource] = {}
        self.timed_steps: dict[int, Self] = {}

    @property
    def is_active(self) -> bool:
        """Whether the job's code is still running, and the caller is not a process that it has forked."""
        return not self.has_ended and os.getpid() == self._process_id

    @property
    def is_interrupted(self) -> bool:
        return self.pending is not None

    def is_forked(self) -> bool:
        return os.getpid() != self._process_id

    def exit_if_forked(self) -> None:
        """Exit if this process was forked by the job, because only the original process may ack."""
        if self.is_forked():
            os._exit(1)

    # The run's own thread

    def begin(self) -> None:
        """Bind the run to the calling thread and enter job code."""
        self._thread_id = threading.get_ident()
        self.enter_user_code()
        self.has_begun = True

    def enter_user_code(self) -> None:
        """Allow interrupts to be delivered immediately, or raise the pending interrupt."""
        self._allow_interrupts()
        if self.pending is not None:
            self.leave_user_code()

    def leave_user_code(self) -> None:
        """Defer further interrupts, and raise the pending interrupt if there is one."""
        self._defer_interrupts()
        if self.pending is not None:
            raise self.pending

    def end(self) -> None:
        """Mark the job's code as finished and stop delivering interrupts. This may be called repeatedly."""
        if not self.has_ended:
            with self._lock:
                self.has_ended = True
        self._defer_interrupts()

    def check(self) -> None:
        """Raise the interrupt that is pending, if any."""
        if self.pending is not None:
            raise self.pending

    def check_engine_call(self) -> None:
        """Raise what entering ``engine()`` would, for a call that has no need to defer interrupts."""
        if self.pending is not None or self.timed_steps or os.getpid() != self._process_id:
            with self.engine():
                pass

    def note_engine_error(self, error: BaseException) -> None:
        """Note an exception that the engine raises into the job's code. Only a replay keeps it."""

    def engine(self) -> AbstractContextManager[None]:
        """Return a context manager that defers interrupts and raises them on entry and exit."""
        return self._enter(lambda run: run) if self.timed_steps else self

    def __enter__(self) -> None:
        """Implement ``engine()``, which every step needs, without a further object."""
        if os.getpid() != self._process_id:
            raise RuntimeError(
                "ctx cannot be used in a forked process, because its connections belong to the parent."
            )
        self.leave_user_code()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        if error is None:
            self.enter_user_code()
        else:
            self.note_engine_error(error)
            self._allow_interrupts()  # Do not replace the exception with a pending interrupt.

    def uninterrupted(self) -> AbstractContextManager[None]:
        """Return a context manager that defers interrupts without raising them, as a commit requires."""
        return self._enter(_Uninterrupted) if self.timed_steps else _Uninterrupted(self)

    def user_code(self) -> AbstractContextManager[None]:
        """Return a context manager that allows interrupts again inside engine code."""
        return self._enter(_UserCode) if self.timed_steps else _UserCode(self)

    def list_timed_steps(self) -> list[Self]:
        """Return the runs of the steps with a timeout that the calling thread is in, outermost first."""
        step = self.timed_steps.get(threading.get_ident())
        return [] if step is None else [step, *step.list_timed_steps()]

    def _enter(
        self, kind: Callable[[Interruptible], AbstractContextManager[None]]
    ) -> AbstractContextManager[Any]:
        """Defer or allow the interrupts of the run, and with them the timeouts of the caller's steps."""
        with ExitStack() as stack:
            for run in (*reversed(self.list_timed_steps()), self):
                stack.enter_context(kind(run))
            return stack.pop_all()

    def _allow_interrupts(self) -> None:
        if threading.get_ident() == self._thread_id:
            with self._lock:
                self.in_user_code = True

    def _defer_interrupts(self) -> None:
        # Threads that the job starts may call the engine too, but the flag describes the run's own thread.
        if not (self.in_user_code or self._sent) or threading.get_ident() != self._thread_id:
            return
        with self._lock:
            self.in_user_code = False
            if self._sent:
                # The exception may still be undelivered. Discard it and raise it synchronously later.
                self._sent = False
                discard_sent_exception(self._thread_id)

    # Other threads

    def interrupt(self, reason: Interruption) -> bool:
        """Interrupt the run, and return whether it was still running.

        The exception is raised immediately in job code and deferred in engine code. Later calls resend the
        first reason, in case the job caught it.
        """
        if self.has_ended:
            return False
        resources = self._prepare_to_stop()
        with self._lock:
            if self.has_ended:
                return False
            if self.pending is None:
                self.pending = reason
            if self.in_user_code:
                self._deliver(self.pending)
        for resource in resources:
            with suppress(RuntimeError):  # No thread is available; stop_resources() runs later.
                threading.Thread(
                    target=self._stop_resource, args=(resource,), name="belay-stop", daemon=True
                ).start()
        return True

    def _deliver(self, reason: Interruption) -> None:
        self._sent = True
        raise_in_thread(self._thread_id, reason)

    def abandon(self) -> bool:
        """Take over finishing the attempt from code that does not stop. Return false if it has stopped."""
        with self._lock:
            if self.has_ended or self.is_abandoned:
                return False
            self.is_abandoned = True
            return True

    def holds_scarce_resource(self) -> bool:
        """Return whether another job is waiting for something that parking would free. Any thread may ask."""
        return any(resource.is_scarce() for resource in list(self.resources.values()))

    def stop_resources(self) -> None:
        """Stop the attempt's queries and programs, blocking until they have stopped."""
        for resource in self._prepare_to_stop():
            call_hook(resource.stop)
            if self.is_abandoned:
                call_hook(resource.revoke)

    def _stop_resource(self, resource: Resource) -> None:
        call_hook(resource.stop)

    def _prepare_to_stop(self) -> list[Resource]:
        resources = list(self.resources.values())
        for resource in resources:
            call_hook(resource.prepare_to_stop)
        return resources


class _Uninterrupted:
    __slots__ = ("_run", "_was_allowed")

    def __init__(self, run: Interruptible) -> None:
        self._run = run
        self._was_allowed = run.in_user_code

    def __enter__(self) -> None:
        self._run._defer_interrupts()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        if self._was_allowed:
            self._run._allow_interrupts()


class _UserCode:
    __slots__ = ("_run",)

    def __init__(self, run: Interruptible) -> None:
        self._run = run

    def __enter__(self) -> None:
        self._run.enter_user_code()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        self._run._defer_interrupts()
