"""Background threads that log errors and keep running."""

import threading
import time
from collections.abc import Callable

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.engine.telemetry import describe_outage, worker_log
from django_belay.exceptions import Unavailable
from django_belay.utils.log import SafeLogger


class Loop:
    """Calls ``callback`` repeatedly in its own thread, waiting ``interval_s`` between calls.

    ``interval_s`` can be a function, which is called before each wait. The wait is spent calling
    ``meanwhile``, for as long as that returns a true value.

    After an exception, the loop backs off for up to ``max_delay_s``. A storage outage is logged once when it
    starts and once when it ends. Other exceptions are logged every time.
    """

    def __init__(
        self,
        name: str,
        callback: Callable[[], object],
        *,
        interval_s: float | Callable[[], float] = 0.0,
        meanwhile: Callable[[], object] = lambda: False,
        log: SafeLogger = worker_log,
        wake: Callable[[], None] = lambda: None,
        max_delay_s: float = 10.0,
    ) -> None:
        self.name = name
        self._callback = callback
        self._interval_s = interval_s
        self._meanwhile = meanwhile
        self._log = log
        self._wake = wake
        self._max_delay_s = max_delay_s
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"belay-{name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop the loop after its current iteration."""
        self._stopping.set()
        self._wake()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to exit, and return whether it did so in time."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def _run(self) -> None:
        backoff = ExponentialBackoff(min(0.1, self._max_delay_s), self._max_delay_s)
        delay_s, is_down = 0.0, False
        while not (self._stopping.wait(delay_s) if delay_s else self._stopping.is_set()):
            try:
                self._callback()
                delay_s = self._use_interval()
            except Unavailable as error:
                if not is_down:
                    is_down = True
                    self._log.warning(
                        "%s; the %s loop will retry: %s", describe_outage(error), self.name, error
                    )
                delay_s = backoff.next_s()
            except BaseException:  # User code, such as a schedule's callable, may raise SystemExit.
                self._log.exception("Unexpected error in the %s loop; retrying.", self.name)
                delay_s = backoff.next_s()
            else:
                if is_down:
                    is_down = False
                    self._log.warning("Storage is available again; the %s loop has resumed.", self.name)
                backoff.reset()

    def _use_interval(self) -> float:
        """Call ``meanwhile`` during the interval, and return the time that is left."""
        left_s = self._interval_s() if callable(self._interval_s) else self._interval_s
        ends_at = time.monotonic() + left_s
        while left_s > 0 and not self._stopping.is_set() and self._meanwhile():
            left_s = ends_at - time.monotonic()
        return max(left_s, 0.0)
