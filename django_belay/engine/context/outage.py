"""Runs wait an outage of the storage out."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TypeVar

from django_belay.contract.backoff import Patience
from django_belay.engine.run import Run
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import Unavailable

T = TypeVar("T")

#: How long a run waits for the storage before that is worth a line.
SAY_AFTER_S = 1.0


def persist(run: Run, operation: Callable[[], T], *, for_s: float) -> T:
    """Do a storage operation for a run; through an outage until it works or the run must stop.

    The operation must bear being done again after an answer was lost.

    Raises:
        Unavailable: The storage was away for longer than ``for_s``.
        Interrupt: The run was told to stop meanwhile.
    """
    began = time.monotonic()
    patience = Patience(0.05, 2.0)
    with ExitStack() as waits:
        said = False
        while True:
            try:
                return operation()
            except Unavailable as error:
                waited_s = time.monotonic() - began
                if waited_s >= for_s:
                    raise
                if not said and waited_s >= SAY_AFTER_S:
                    said = True
                    waits.enter_context(_waiting.one(error))
            time.sleep(patience.next_s())
            run.check()


class _Waiting:
    """The runs of this process that wait for the storage: the first says so, the last that it is over."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._count = 0

    @contextmanager
    def one(self, error: Unavailable) -> Iterator[None]:
        """While one waits."""
        with self._lock:
            self._count += 1
            if self._count == 1:
                worker_log.warning("running jobs wait for the storage: %s", error)
        try:
            yield
        finally:
            with self._lock:
                self._count -= 1
                if not self._count:
                    worker_log.warning("no running job waits for the storage any more")


_waiting = _Waiting()
