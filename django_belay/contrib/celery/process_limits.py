"""Decide when a process that runs tasks is replaced."""

import logging
import math
import os

from celery import Celery

from django_belay.engine.processes.launcher import rss_bytes
from django_belay.engine.telemetry import format_count, worker_log


class ProcessLimits:
    """Celery's limits per child, and ``--max-rss``. Create this once the process is ready for its first task.

    If the process already exceeds ``--max-rss``, a replacement would too, so it may grow by that size instead.
    """

    def __init__(self, app: Celery, max_rss_bytes: int | None) -> None:
        if max_rss_bytes and (initial := _read_rss()) > max_rss_bytes:
            worker_log.warning(
                "--max-rss is %d MB, but a task process uses %d MB before running any task, so it will be "
                "replaced at %d MB. Set --max-rss to at least twice the initial usage.",
                max_rss_bytes >> 20,
                initial >> 20,
                (initial + max_rss_bytes) >> 20,
            )
            max_rss_bytes += initial
        self._max_tasks = int(app.conf.worker_max_tasks_per_child or 0)
        self._max_bytes, self._option = min(
            (max_rss_bytes or math.inf, "--max-rss"),
            (
                int(app.conf.worker_max_memory_per_child or 0) * 1024 or math.inf,
                "worker_max_memory_per_child",
            ),
        )

    def allows_another_task(self, finished_tasks: int) -> bool:
        if 0 < self._max_tasks <= finished_tasks:
            return False
        if self._max_bytes == math.inf or _read_rss() <= self._max_bytes:
            return True
        worker_log.log(
            logging.WARNING if finished_tasks == 1 else logging.INFO,  # Every task may need a new process.
            "A task process (pid %d) is being replaced after %s because its memory use exceeds %s.",
            os.getpid(),
            format_count(finished_tasks, "task"),
            self._option,
        )
        return False


def _read_rss() -> int:
    return rss_bytes(os.getpid()) or 0
