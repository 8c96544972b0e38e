"""Copy the records that a job logs to its run's log, for ``JOB_LOGS``.

The handler comes last on each logger where propagation ends. It therefore sees every record once, and after the
project's own handlers, whose filters and formatters decide its text: see ``log_text``.
"""

import logging
import math
import threading
import time
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import Any, Final

from django_belay._compat.cpython import LOGGERS, list_loggers
from django_belay.engine.caller.current import find_caller
from django_belay.engine.logs.log_text import Text, render
from django_belay.engine.run import active_run
from django_belay.records.job_log import LogMessage
from django_belay.utils.log import is_own_logger
from django_belay.utils.masking import clean_text

MAX_NAME_BYTES: Final = 255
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
    def __init__(self) -> None:
        #: Formatting a record's arguments may log again.
        self.is_copying = False
        #: The last record that each of the project's handlers has accepted.
        self.delivered: dict[logging.Handler, logging.LogRecord] = {}


_thread = _ThreadState()


class JobLogHandler(logging.NullHandler):
    """Libraries such as Celery don't take a ``NullHandler`` for the project's own logging configuration."""

    def handle(self, record: logging.LogRecord) -> bool:
        # Python would use its handler of last resort if this one didn't exist.
        if (
            logging.lastResort
            and record.levelno >= logging.lastResort.level
            and not _list_handlers(logging.getLogger(record.name))
        ):
            logging.lastResort.handle(record)
        _store(record)
        return True


HANDLER: Final = JobLogHandler()


class _RecordingFilter(logging.Filter):
    """The last filter of a project's handler. It notes what the others let through, so that they need not run twice.

    Attributes:
        added_at: The time from which the handler has had it.
    """

    def __init__(self, handler: logging.Handler) -> None:
        super().__init__()
        self._handler = handler
        self.added_at = math.inf

    def filter(self, record: logging.LogRecord) -> bool:
        if is_capturing() and not _thread.is_copying:
            _thread.delivered[self._handler] = record
        return True

    def __deepcopy__(self, memo: object) -> _RecordingFilter:
        return self


@dataclass(slots=True)
class _Configuration:
    """What decides whether every record reaches ``HANDLER``, as ``install()`` left it.

    Attributes:
        count: The number of loggers and placeholders.
        is_stale: Whether a record has shown a change that ``is_current()`` would miss.
        plain: The loggers that only pass their records on. ``_store()`` finds a handler that is added to one.
        others: The other loggers, each with its ``propagate`` and its handlers.
        outputs: The project's handlers, each with its filters.
        placeholders: The placeholders by name. A new logger that replaces one leaves ``count`` the same.
    """

    count: int = 0
    is_stale: bool = False
    plain: list[logging.Logger] = field(default_factory=list)
    others: list[tuple[logging.Logger, bool, list[logging.Handler]]] = field(default_factory=list)
    outputs: list[tuple[logging.Handler, list[Any]]] = field(default_factory=list)
    placeholders: dict[str, object] = field(default_factory=dict)

    def is_current(self) -> bool:
        # This runs before every job, and generators are slower.
        for logger in self.plain:
            if not logger.propagate:
                return False
        for logger, propagate, handlers in self.others:
            if logger.handlers != handlers or logger.propagate is not propagate:
                return False
        for handler, filters in self.outputs:
            if handler.filters != filters:
                return False
        return (
            not self.is_stale and len(LOGGERS) == self.count and self.placeholders.items() <= LOGGERS.items()
        )


_installed = _Configuration(is_stale=True)


def install() -> None:
    """Put the handler in place before a run, because imports and jobs can configure logging at any time."""
    global _installed
    if not _installed.is_current():
        _installed = _configure()


def _configure() -> _Configuration:
    entries = list_loggers()
    found = _Configuration(len(entries))
    for name, logger in [("", logging.root), *entries.items()]:
        if not isinstance(logger, logging.Logger):
            found.placeholders[name] = logger
            continue
        propagate = logger.propagate
        if propagate and logger.parent and not logger.handlers:
            found.plain.append(logger)
            continue
        others = [handler for handler in logger.handlers if handler is not HANDLER]
        handlers = [*others, HANDLER] if logger is logging.root or not propagate else others
        if handlers != logger.handlers:
            logger.handlers = handlers.copy()  # Another thread may be iterating over the old list.
        found.others.append((logger, propagate, handlers))
        for handler in filter(_is_output, others):
            if not _has_filter(handler):
                _add_filter(handler)
            found.outputs.append((handler, list(handler.filters)))
    return found


def _add_filter(handler: logging.Handler) -> None:
    """Make a ``_RecordingFilter`` the last filter of a handler."""
    before, added = list(handler.filters), _RecordingFilter(handler)
    after = [*(one for one in before if not isinstance(one, _RecordingFilter)), added]
    if handler.filters == before:  # Otherwise this would remove a filter that another thread has just added.
        handler.filters = after
        added.added_at = time.time()


def _has_filter(handler: logging.Handler, since: float = math.inf) -> bool:
    last = handler.filters[-1] if handler.filters else None
    return isinstance(last, _RecordingFilter) and last.added_at <= since


def is_capturing() -> bool:
    """Return whether the calling code belongs to a run that keeps a log."""
    run = active_run()
    return bool(run and run.log)


def bypass_handlers(logger: logging.Logger) -> logging.Logger:
    """Return a stand-in for a logger that takes ``INFO`` records, and passes them only to the run's log."""
    base: type = type(logger)
    stand_in = _subclass(base)(logger.name)
    stand_in.level, stand_in.filters, stand_in.disabled = logging.INFO, logger.filters, logger.disabled
    return stand_in


@cache
def _subclass(base: type[logging.Logger]) -> type[logging.Logger]:
    class StandIn(base):  # type: ignore[valid-type,misc]
        # A handler would not do, because error trackers wrap the base class's method to see every record.
        def callHandlers(self, record: logging.LogRecord) -> None:  # noqa: N802
            _store(record)

    return StandIn


def _store(record: logging.LogRecord) -> None:
    run = active_run()
    log = run and run.log
    if run is None or not log or _thread.is_copying:
        return
    logger = logging.getLogger(record.name)
    # A handler may log while it writes, so some of the notes can be about the record that it is writing.
    delivered = [pair for pair in _thread.delivered.items() if _is_same_call(pair[1], record)]
    for handler, _ in delivered:
        del _thread.delivered[handler]
    if not (_is_routine(record) or is_own_logger(logger)):
        try:
            _thread.is_copying = True
            handlers = list(filter(_is_output, _list_handlers(logger)))
            # Another thread may have added the filter after the handler wrote this record.
            unwatched = [handler for handler in handlers if not _has_filter(handler, record.created)]
            if unwatched or _is_stored_twice(logger):
                _installed.is_stale = True
            log.add(run, _build_message(record, render(record, handlers, delivered, unwatched)))
        finally:
            _thread.is_copying = False


def _is_stored_twice(logger: logging.Logger) -> bool:
    """Return whether a logger's records reach ``HANDLER`` before their propagation ends."""
    if not (logger.propagate and logger.parent):
        return False
    return HANDLER in logger.handlers or _is_stored_twice(logger.parent)


def _is_same_call(first: logging.LogRecord, second: logging.LogRecord) -> bool:
    """A filter may have replaced the record with a copy."""
    return (first.created, first.lineno) == (second.created, second.lineno)


def _list_handlers(logger: logging.Logger) -> list[logging.Handler]:
    """Return the project's handlers that a logger's records reach."""
    own = [handler for handler in logger.handlers if handler is not HANDLER]
    return own + _list_handlers(logger.parent) if logger.propagate and logger.parent else own


def _is_output(handler: object) -> bool:
    return isinstance(handler, logging.Handler) and not isinstance(handler, logging.NullHandler)


def _is_routine(record: logging.LogRecord) -> bool:
    return f"{record.name}.".startswith(_ROUTINE) and record.levelno < logging.WARNING


def _build_message(record: logging.LogRecord, text: Text) -> LogMessage:
    step, is_replayed = _locate()
    return LogMessage(
        level=_clean_name(str(record.levelname)),
        logger=_clean_name(str(record.name)),
        step=step and clean_text(step, max_bytes=MAX_NAME_BYTES, keep_end=True),
        text=text.text,
        is_replayed=is_replayed,
        is_formatted=text.is_formatted,
    )


@lru_cache
def _clean_name(name: str) -> str:
    return clean_text(name, max_bytes=MAX_NAME_BYTES)


def _locate() -> tuple[str, bool]:
    """Return the calling code's step, and whether the run has yet to reach the last call of earlier runs."""
    caller = find_caller()
    if caller is None:
        return "", False
    job_run, sequence = caller
    step = sequence.parents[-1] if sequence.parents else ""
    if job_run.run.is_first or not (job_run.has_calls and job_run.steps.has_history):
        return step, False
    history = job_run.steps.history
    return step, history.is_replaying() and (not step or bool(history.nested_in(step)))
