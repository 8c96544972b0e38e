"""Loggers that escape control characters, mask secrets in exceptions, and never raise."""

from __future__ import annotations

import contextlib
import logging
import traceback
from functools import cache
from typing import Any, Final

from django_belay.utils.masking import mask_and_truncate, mask_secrets
from django_belay.utils.printable import printable

#: How many bytes to log from each end of a long exception text. Scanning megabytes for secrets would
#: block every other thread in the process for minutes.
END_BYTES: Final = 16_384


class Verbatim(str):
    """A trusted log argument whose line breaks are not escaped."""

    __slots__ = ()


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """An adapter that never raises. A project's broken filter or handler must not stop a worker or an ack."""

    def log(self, level: int, msg: object, *args: object, stacklevel: int = 1, **kwargs: Any) -> None:
        try:
            self.logger.log(level, msg, *args, stacklevel=stacklevel + 1, **kwargs)
        except Exception:
            with contextlib.suppress(Exception):  # stderr may be closed.
                traceback.print_exc()


@cache
def get_logger(name: str) -> SafeLogger:
    """Return an adapter for the named logger, whose records are sanitized from now on."""
    logger = logging.getLogger(name)
    logger.filters.insert(0, _sanitize)  # Before the project's filters, which may format the message.
    return SafeLogger(logger)


def is_own_logger(logger: logging.Logger) -> bool:
    """Return whether this package writes its own messages to a logger."""
    return _sanitize in logger.filters


def _sanitize(record: logging.LogRecord) -> bool:
    """Keep kinds, names and error messages from untrusted rows from forging log lines or showing secrets."""
    if isinstance(record.args, tuple):
        record.args = tuple(map(_sanitize_argument, record.args))
    if record.exc_info and not record.exc_text:
        # Formatters print exc_text. Error trackers still receive the original exception in exc_info.
        record.exc_text = _mask("".join(traceback.format_exception(*record.exc_info)).rstrip())
    return True


def _mask(text: str) -> str:
    """Mask the secrets in an exception text, and drop the middle of a long text."""
    if len(text) <= 2 * END_BYTES:
        return mask_secrets(text)
    return mask_and_truncate(text, max_bytes=END_BYTES) + mask_and_truncate(
        text, max_bytes=END_BYTES, keep_end=True
    )


def _sanitize_argument(value: Any) -> Any:
    if isinstance(value, Exception):
        return _EscapedText(_mask(str(value)))
    return _EscapedText(value) if type(value) is str and not value.isprintable() else value


class _EscapedText(str):
    """A log argument that keeps its value but escapes control characters when it is formatted."""

    __slots__ = ()

    def __str__(self) -> str:
        return printable(self[:])
