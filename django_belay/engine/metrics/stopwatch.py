"""Measure the time that overlapping blocks of code take together."""

import threading
from time import monotonic


class Stopwatch:
    """A context manager that runs while any thread or task is inside it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._inside = 0
        self._total_s = self._since = 0.0

    @property
    def elapsed_s(self) -> float:
        with self._lock:
            return self._total_s + (monotonic() - self._since if self._inside else 0.0)

    def __enter__(self) -> None:
        with self._lock:
            if not self._inside:
                self._since = monotonic()
            self._inside += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside:
                self._total_s += monotonic() - self._since
