"""Send what tasks print to a logger, as ``worker_redirect_stdouts`` asks. Other jobs keep their streams."""

import logging
import sys
import threading
from collections.abc import Iterable
from typing import Any, TextIO

from celery import Celery, signals
from celery.utils.log import get_logger, mlevel
from kombu.utils.encoding import safe_str

from django_belay.contrib.celery import _compat
from django_belay.contrib.celery.current import current_task_run
from django_belay.engine.processes.debugging import is_prompting

_thread = threading.local()


def redirect(app: Celery, *, runs_only_tasks: bool) -> None:
    """Replace the standard streams. Like Celery, leave them to a project that sets up logging itself."""
    if app.conf.worker_redirect_stdouts and not _compat.has_project_receivers(signals.setup_logging):
        logger = get_logger("celery.redirected")
        level = mlevel(app.conf.worker_redirect_stdouts_level) or logger.level or logging.ERROR
        sys.stdout = _Stream(sys.stdout, logger, level, runs_only_tasks=runs_only_tasks)
        sys.stderr = _Stream(sys.stderr, logger, level, runs_only_tasks=runs_only_tasks)


class _Stream:
    """Logs each write of a task, and passes everything else on to the original stream."""

    def __init__(self, stream: TextIO, logger: logging.Logger, level: int, *, runs_only_tasks: bool) -> None:
        self._stream = stream
        self._logger = logger
        self._level = level
        self._runs_only_tasks = runs_only_tasks

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, data: str) -> int:
        if not (data and self._is_redirected()):
            return self._stream.write(data)
        _thread.is_logging = True  # A handler may write to this stream.
        try:
            if text := safe_str(data).rstrip("\n"):
                self._logger.log(self._level, text)
        finally:
            _thread.is_logging = False
        return len(data)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def isatty(self) -> bool:
        return not self._is_redirected() and self._stream.isatty()

    def _is_redirected(self) -> bool:
        is_task = self._runs_only_tasks or current_task_run.get() is not None
        if not is_task or getattr(_thread, "is_logging", False) or is_prompting():
            return False
        # Celery's worker shows warnings whatever the root logger was, so LOGGING must not lose them here.
        is_configured = bool(self._logger.level) or not self._logger.propagate
        return self._level < logging.WARNING or is_configured or self._reaches_handler()

    def _reaches_handler(self) -> bool:
        logger = self._logger if self._logger.isEnabledFor(self._level) else None
        while logger is not None:
            handlers = [item for item in logger.handlers if not isinstance(item, logging.NullHandler)]
            if any(handler.level <= self._level for handler in handlers):
                return True
            logger = logger.parent if logger.propagate else None
        return False
