"""Prevent running jobs from writing after a stopping worker process has released them."""

from __future__ import annotations

import threading
from types import TracebackType

from django_belay.exceptions import Shutdown


class WriteGate:
    """A context manager around each write of a step, signal or event by a running job.

    A released job can start on another worker immediately, so its old run must not write again. Once the
    gate is closed, entering it raises ``Shutdown``.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._active_writes = 0
        self._is_closed = False

    def __enter__(self) -> None:
        with self._lock:
            if self._is_closed:
                raise Shutdown
            self._active_writes += 1

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._lock:
            self._active_writes -= 1
            if self._is_closed:
                self._changed.notify_all()

    def close(self, timeout_s: float) -> bool:
        """Reject new writes and wait for those in progress. Return whether they completed in time."""
        with self._lock:
            self._is_closed = True
            return self._changed.wait_for(lambda: self._active_writes == 0, timeout_s)
