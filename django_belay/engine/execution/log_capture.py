"""Copy the records that a job logs to its run's log, for ``JOB_LOGS``.

The handler comes last on each logger where propagation ends. It therefore sees every record once, and after the
filters of the project's own handlers, which may redact it.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from typing import Final

from django_belay._compat.cpython import list_loggers
from django_belay.contract.tracebacks import format_traceback
from django_belay.engine.durable.concurrency.pools import find_caller
from django_belay.engine.run import active_run
from django_belay.records.job_log import Message
from django_belay.utils.log import is_own_logger
from django_belay.utils.masking import clean_text, mask_and_truncate

MAX_NAME_BYTES: Final = 255
MAX_MESSAGE_BYTES: Final = 2_048
MAX_TRACEBACK_BYTES: Final = 4_096
#: Below ``WARNING``, these loggers report queries and the running of tasks, even for a job that logs nothing.
_ROUTINE: Final = (
    "django.db.backends.",
    "psycopg.",
    "asyncio.",
    "celery.app.trace.",
    "django.tasks.",
    "django_tasks.",
)


class _ThreadState(threading.local):
    #: Formatting a record's arguments may log again.
    is_copying = False


_thread = _ThreadState()


class JobLogHandler(logging.NullHandler):
    """Libraries such as Celery don't take a ``NullHandler`` for the project's own logging configuration."""

    def handle(self, record: logging.LogRecord) -> bool:
        logger, run = logging.getLogger(record.name), active_run()
        # Python would use its handler of last resort if this one didn't exist.
        if (
            logging.lastResort
            and record.levelno >= logging.lastResort.level
            and not _has_other_handler(logger)
        ):
            logging.lastResort.handle(record)
        if run and run.log and not (_thread.is_copying or _is_routine(record) or is_own_logger(logger)):
            try:
                _thread.is_copying = True
                run.log.add(_build_message(record))
            finally:
                _thread.is_copying = False
        return True


HANDLER: Final = JobLogHandler()


def install() -> None:
    """Put the handler in place before a run, because imports and jobs can configure logging at any time."""
    for logger in [logging.root, *list_loggers().values()]:
        if not isinstance(logger, logging.Logger):
            continue
        is_end = logger is logging.root or not logger.propagate
        if is_end or HANDLER in logger.handlers:
            others = [handler for handler in logger.handlers if handler is not HANDLER]
            handlers = [*others, HANDLER] if is_end else others
            if handlers != logger.handlers:
                logger.handlers = handlers  # Another thread may be iterating over the old list.


def _has_other_handler(logger: logging.Logger) -> bool:
    if any(handler is not HANDLER for handler in logger.handlers):
        return True
    return bool(logger.propagate and logger.parent and _has_other_handler(logger.parent))


def _is_routine(record: logging.LogRecord) -> bool:
    return f"{record.name}.".startswith(_ROUTINE) and record.levelno < logging.WARNING


def _build_message(record: logging.LogRecord) -> Message:
    step, is_replayed = _locate()
    return Message(
        level=clean_text(str(record.levelname), max_bytes=MAX_NAME_BYTES),
        logger=clean_text(str(record.name), max_bytes=MAX_NAME_BYTES),
        step=clean_text(step, max_bytes=MAX_NAME_BYTES, keep_end=True),
        text=_format(record),
        is_replayed=is_replayed,
    )


def _locate() -> tuple[str, bool]:
    """Return the calling code's step, and whether the run has yet to reach the last call of earlier runs."""
    caller = find_caller()
    if caller is None:
        return "", False
    attempt, sequence = caller
    step = sequence.parents[-1] if sequence.parents else ""
    if attempt.run.is_first or not (attempt.has_calls and attempt.steps.has_history):
        return step, False
    history = attempt.steps.history
    return step, history.is_replaying() and (not step or bool(history.nested_in(step)))


def _format(record: logging.LogRecord) -> str:
    """Return a record's message and traceback, without changing the record as a formatter would."""
    try:
        text = record.getMessage()
    except Exception as error:
        template = record.msg if type(record.msg) is str else type(record.msg).__name__
        text = f"{template} (could not be formatted: {type(error).__name__})"
    parts = [mask_and_truncate(text, max_bytes=MAX_MESSAGE_BYTES)]
    if record.exc_text:  # A filter may have redacted it.
        parts.append(mask_and_truncate(record.exc_text, max_bytes=MAX_TRACEBACK_BYTES, keep_end=True))
    elif record.exc_info:
        with suppress(Exception):
            if record.exc_info[1] is not None:
                parts.append(format_traceback(record.exc_info[1], max_bytes=MAX_TRACEBACK_BYTES).rstrip())
    if record.stack_info:
        parts.append(mask_and_truncate(record.stack_info, max_bytes=MAX_MESSAGE_BYTES, keep_end=True))
    return "\n".join(parts)
