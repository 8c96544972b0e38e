"""Enforce soft time limits, and terminate revoked tasks."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial

from celery.exceptions import SoftTimeLimitExceeded

from django_belay.engine.loop import Loop
from django_belay.engine.run import Run
from django_belay.exceptions import Interrupt

RESEND_S = 0.05


class Terminated(Interrupt):
    """Stops a task that was revoked with ``terminate=True``."""


class Monitor:
    """Watches the tasks of a process that runs one at a time, in its main thread."""

    def __init__(self) -> None:
        # The process ignores these signals unless the project handles them.
        self._ignoring = {int(number): signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
        self._check: Callable[[], None] | None = None
        self._lock = threading.Lock()
        self._may_be_revoked = threading.Event()
        Loop("celery", self._check_revocation).start()

    def _check_revocation(self) -> None:
        self._may_be_revoked.wait()
        self._may_be_revoked.clear()
        with self._lock:
            if check := self._check:
                check()

    @contextmanager
    def watch(
        self, run: Run, *, soft_limit_s: float | None, find_signal: Callable[[], int | None]
    ) -> Iterator[None]:
        """Interrupt the task at the soft time limit, or when ``find_signal()`` returns a signal number.

        Like Celery, this uses ``SIGUSR1``, which also interrupts blocking calls.
        """
        finished = threading.Event()
        pending: list[BaseException] = []

        def raise_pending(*_: object) -> None:
            if pending and run.in_user_code and not finished.is_set():
                raise pending.pop()

        def interrupt(error: BaseException) -> None:
            pending.append(error)
            while pending and not finished.is_set():
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
                finished.wait(RESEND_S)

        def check() -> None:
            if (number := find_signal()) == signal.SIGUSR1:
                interrupt(SoftTimeLimitExceeded())
            elif number in self._ignoring and signal.getsignal(number) is self._ignoring[number]:
                interrupt(Terminated())
            elif number is not None:
                os.kill(os.getpid(), number)

        signal.signal(signal.SIGUSR1, raise_pending)
        self._check = partial(copy_context().run, check)
        if run.observer:
            run.observer.on_revocation = self._may_be_revoked.set
        timer = threading.Timer(soft_limit_s, interrupt, [SoftTimeLimitExceeded()]) if soft_limit_s else None
        try:
            if timer:
                timer.start()
            yield
        finally:
            finished.set()
            with self._lock:  # Neither thread must signal the next task.
                self._check = None
            if timer:
                timer.cancel()
                timer.join()
