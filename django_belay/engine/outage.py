"""Retry the storage operations of running jobs during an outage, or while the journal's disk is full."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.engine.run import Run, active_run
from django_belay.engine.telemetry import describe_outage, job_log_fields, worker_log
from django_belay.exceptions import JournalFull, Unavailable

#: Shorter outages are not logged.
LOG_AFTER_S = 1.0


def retry_during_outage[T](run: Run, operation: Callable[[], T], *, timeout_s: float) -> T:
    """Call a storage operation, retrying while the storage backend is unavailable.

    The operation must be safe to repeat, because it may have succeeded although its response was lost.

    Raises:
        Unavailable: The outage lasted longer than ``timeout_s``.
        Interrupt: The run was interrupted while waiting.
    """
    started = time.monotonic()
    try:
        return operation()
    except Unavailable as first_error:
        error = first_error
    backoff = ExponentialBackoff(0.05, 2.0)
    with ExitStack() as stack:
        is_logged = False
        while (waited_s := time.monotonic() - started) < timeout_s:
            if not is_logged and waited_s >= LOG_AFTER_S:
                is_logged = True
                stack.enter_context(_outage_log.waiting(error))
            time.sleep(backoff.next_s())
            run.check()
            try:
                return operation()
            except Unavailable as next_error:
                error = next_error
    raise error


def is_disk_full(error: Exception) -> bool:
    """Return whether a write was rejected, and had no effect, for lack of disk space."""
    return isinstance(error, JournalFull) and error.refusal == "insufficient_space"


def wait_for_disk_space[T](write: Callable[[], T]) -> T:
    """Call ``write``. In a job, repeat it until there is room or the run is interrupted."""
    backoff = None
    with ExitStack() as stack:
        while True:
            try:
                return write()
            except JournalFull as error:
                if not is_disk_full(error) or (run := active_run()) is None:
                    raise
                if backoff is None:
                    backoff = ExponentialBackoff(0.05, 1.0)
                    stack.enter_context(run.timeout_paused())
                    worker_log.warning(
                        "Job %s is waiting: %s", run.job.id, error, extra=job_log_fields(run.job)
                    )
            time.sleep(backoff.next_s())
            run.check()


class _OutageLog:
    """Logs when the first job in this process starts waiting for storage and when the last one stops."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._count = 0

    @contextmanager
    def waiting(self, error: Unavailable) -> Iterator[None]:
        with self._lock:
            self._count += 1
            if self._count == 1:
                worker_log.warning("%s; running jobs are waiting for it: %s", describe_outage(error), error)
        try:
            yield
        finally:
            with self._lock:
                self._count -= 1
                if not self._count:
                    worker_log.warning("Running jobs are no longer waiting for storage.")


_outage_log = _OutageLog()
