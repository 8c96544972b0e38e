"""Enforce the ``timeout`` of a step. An attempt of a synchronous step is interrupted like a run of its own."""

import asyncio
import os
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from functools import cache
from time import monotonic
from typing import Any

from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.interruptible import Interruption, Resource
from django_belay.engine.loop import Loop
from django_belay.engine.run import Run
from django_belay.engine.telemetry import call_hook
from django_belay.engine.worker.timeouts import RESEND_S, Watchdog
from django_belay.exceptions import StepTimeout, Timeout


class _StepRun(Run):
    """An attempt of a step, in the thread that called it. ``outer`` runs the job or an enclosing step."""

    __slots__ = ("_earlier_error", "_get_waited_s", "_is_cleaning_up", "_outer", "_stop_locks")

    def __init__(self, outer: Run, get_waited_s: Callable[[], float]) -> None:
        super().__init__(outer.job, outer.definition, claimed_at=outer.claimed_at)
        self._outer, self._get_waited_s = outer, get_waited_s
        self.observer = outer.observer
        self._earlier_error, self._is_cleaning_up = sys.exception(), False
        self._stop_locks: dict[int, threading.Lock] = {}

    @property
    def waited_s(self) -> float:
        return self._get_waited_s()

    def leave_user_code(self) -> None:
        """Let the durable calls of code that handles the timeout run, as they would after any exception."""
        self._defer_interrupts()
        error = sys.exception() if self.is_interrupted else None
        while error is not None and error is not self._earlier_error and not self._is_cleaning_up:
            self._is_cleaning_up, error = isinstance(error, Timeout), error.__context__
        if not self._is_cleaning_up:
            self.check()

    def interrupt(self, reason: Interruption) -> bool:
        return self._is_cleaning_up or super().interrupt(reason)

    def _stop_resource(self, resource: Resource) -> None:
        """Stop a resource, unless the step has ended and the job may be using it again."""
        with self._stop_locks.setdefault(id(resource), threading.Lock()):
            if not self.has_ended:
                super()._stop_resource(resource)

    def stop_resources(self) -> None:
        for lock in list(self._stop_locks.values()):
            with lock:  # Wait for the request that is in progress.
                pass
        super().stop_resources()

    def abandon(self) -> bool:
        """Give up the job's attempt, which cannot continue without this thread."""
        if self.observer and super().abandon():
            self._outer.interrupt(Timeout)
            self.observer.abandon(self._outer)
        return False


def call_with_timeout(
    job_run: DurableRun, function: Callable[[], Any], seconds: float, get_waited_s: Callable[[], float]
) -> Any:
    """Call a step's function. Interrupt it and stop its queries and programs after ``seconds``."""
    run, grace_s = job_run.run, job_run.services.options.timeout_grace_s
    outer = [run, *run.list_timed_steps()][-1]
    step, thread_id = _StepRun(outer, get_waited_s), threading.get_ident()
    try:
        try:
            try:
                with run.uninterrupted():
                    outer.timed_steps[thread_id] = step
                    _get_watchdog(os.getpid(), grace_s).add(step, seconds)
                step.begin()
                return function()
            finally:
                step.end()
        finally:
            step.end()  # The interrupt may have arrived in the first call.
            if step.is_interrupted:
                step.stop_resources()
                with run.uninterrupted():
                    for resource in list(step.resources.values()):
                        call_hook(resource.recover)
    except (Timeout, Exception) as error:  # A cancelled query raises an error of its own.
        if not step.is_interrupted or outer.is_interrupted or run.is_interrupted:
            raise
        # Close the step's cursors. SQLite keeps interrupting statements for as long as one has unread rows.
        traceback.clear_frames(error.__traceback__)
        raise _timeout_error(seconds) from error
    finally:
        outer.timed_steps.pop(thread_id, None)


async def await_with_timeout(
    function: Callable[[], Awaitable[Any]], seconds: float, get_waited_s: Callable[[], float]
) -> Any:
    """Await a step's function, and cancel it after ``seconds``."""
    loop, deadline = asyncio.get_running_loop(), monotonic() + seconds - get_waited_s()
    timeout = asyncio.timeout(None)  # A job cannot suspend inside a timeout that has a deadline.
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if (left_s := deadline + get_waited_s() - monotonic()) > 0:
            timer = loop.call_later(max(left_s, RESEND_S / 10), check)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_later(seconds, check)
    try:
        async with timeout:
            return await function()
    except TimeoutError as error:
        if timeout.expired():
            raise _timeout_error(seconds) from error
        raise
    finally:
        timer.cancel()


def _timeout_error(seconds: float) -> StepTimeout:
    return StepTimeout(f"The step exceeded its timeout of {seconds:g} s.")


@cache
def _get_watchdog(process_id: int, grace_s: float) -> Watchdog:
    """Start a process's watchdog on first use. Isolated jobs and ``drain()`` have no other."""
    watchdog = Watchdog(grace_s=grace_s)
    Loop("step-timeout", watchdog.run_once).start()
    return watchdog
