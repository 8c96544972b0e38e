"""Keep jobs waiting, instead of failing them, while the journal's disk is full."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeVar

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.engine.run import active_run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import JournalFull

T = TypeVar("T")


def is_disk_full(error: Exception) -> bool:
    """Return whether a write was rejected, and had no effect, for lack of disk space."""
    return isinstance(error, JournalFull) and error.refusal == "insufficient_space"


def wait_for_disk_space(write: Callable[[], T]) -> T:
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
