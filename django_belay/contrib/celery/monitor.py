"""Enforce soft time limits, and terminate revoked tasks."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context

from celery.exceptions import SoftTimeLimitExceeded

from django_belay.engine.run import Run
from django_belay.exceptions import Interrupt

#: The time between checks for ``revoke(terminate=True)``.
REVOKE_POLL_S = 1.0
RESEND_S = 0.05


class Terminated(Interrupt):
    """Stops a task that was revoked with ``terminate=True``."""


@contextmanager
def monitor(run: Run, *, soft_limit_s: float | None, find_signal: Callable[[], int | None]) -> Iterator[None]:
    """Interrupt the main thread at the soft time limit, or when ``find_signal()`` returns a signal number.

    Like Celery, this uses ``SIGUSR1``, which also interrupts blocking calls.
    """
    finished = threading.Event()
    pending: list[BaseException] = []

    def raise_pending(*_: object) -> None:
        if pending and run._in_user_code and not finished.is_set():
            raise pending.pop()

    def interrupt(error: BaseException) -> None:
        pending.append(error)
        while pending and not finished.is_set():
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            finished.wait(RESEND_S)

    def watch() -> None:
        deadline = time.monotonic() + (soft_limit_s or float("inf"))
        while not finished.wait(min(REVOKE_POLL_S, deadline - time.monotonic())):
            if time.monotonic() >= deadline:
                deadline = float("inf")
                interrupt(SoftTimeLimitExceeded())
            elif (number := find_signal()) == signal.SIGUSR1:
                interrupt(SoftTimeLimitExceeded())
            elif number in handlers and signal.getsignal(number) is handlers[number]:
                interrupt(Terminated())  # The process ignores these signals unless the task handles them.
            elif number is not None:
                os.kill(os.getpid(), number)

    handlers = {int(number): signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    signal.signal(signal.SIGUSR1, raise_pending)
    thread = threading.Thread(target=copy_context().run, args=(watch,), name="belay-celery", daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()  # It must not signal the next task.
