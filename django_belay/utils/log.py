"""Loggers that escape control characters, mask secrets in exceptions, and never raise."""

import contextlib
import copy
import logging
import re
import traceback
from functools import cache
from itertools import groupby
from typing import Any, Final, TextIO

from django_belay.utils.masking import mask_and_truncate, mask_secrets
from django_belay.utils.printable import printable

#: How many bytes to log from each end of a long exception text. Scanning megabytes for secrets would
#: block every other thread in the process for minutes.
END_BYTES: Final = 16_384
#: Starts each further line of a message, so that it cannot pass for a record of its own.
CONTINUATION: Final = "  | "
#: Anything but line feeds, tabs, and the spaces and joiners that Python doesn't count as printable but languages need.
_ESCAPABLE: Final = re.compile(r"[^\n\t\xa0\u1680\u2000-\u200a\u200c\u200d\u202f\u205f\u3000]+")


class Verbatim(str):
    """A trusted log argument whose line breaks are not escaped."""

    __slots__ = ()


class _EscapedTraceback(str):
    __slots__ = ()


class ConsoleHandler(logging.StreamHandler[TextIO]):
    """A handler that the worker adds. It escapes the records of any logger, and leaves them unchanged for others."""

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(escape_record(record))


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
        record.exc_text = _escape_traceback(traceback.format_exception(*record.exc_info))
    return True


def escape_record(record: logging.LogRecord) -> logging.LogRecord:
    """Return a copy of a record whose message and traceback can neither control a terminal nor forge a line."""
    record = copy.copy(record)
    with contextlib.suppress(Exception):  # The handler reports a message that cannot be formatted.
        record.msg, record.args = _escape_lines(_mark_lines(record.getMessage())), None
    if not isinstance(record.exc_text, _EscapedTraceback):
        chunks = traceback.format_exception(*record.exc_info) if record.exc_info else []
        if record.exc_text and record.exc_text != "".join(chunks).removesuffix("\n"):
            chunks = [record.exc_text]  # A filter has redacted it.
        record.exc_text = _escape_traceback(chunks)
    return record


def escape_unsafe_traceback(record: logging.LogRecord) -> bool:
    """A filter for the logger with which another package reports the exceptions of jobs."""
    if record.exc_info and not record.exc_text:
        with contextlib.suppress(Exception):
            chunks = traceback.format_exception(*record.exc_info)
            text = _escape_traceback(chunks)
            if text != _mask("".join(chunks).rstrip()):
                record.exc_text = text
    return True


def _escape_traceback(chunks: list[str]) -> _EscapedTraceback:
    """Mask and escape the result of ``format_exception()``, and mark the further lines of messages and notes."""
    parts, is_message = [], False
    for chunk in chunks:
        if chunk.startswith("\n") and chunk != "\n":  # The heading of a chained exception.
            is_message = False
        elif not chunk.startswith(" ") and chunk != "Traceback (most recent call last):\n":
            is_message = True
        elif not is_message:  # A SyntaxError quotes its input.
            chunk = re.sub("\n(?=[^ ])", f"\n{CONTINUATION}", chunk)
        parts.append((is_message, chunk))
    texts = []
    for is_message, group in groupby(parts, key=lambda part: part[0]):
        text = "".join(chunk for _, chunk in group)
        # Masking must see a secret's line breaks as they were.
        texts.append(_mark_lines(_mask(text)) + "\n" if is_message and "\n" in text[:-1] else text)
    return _EscapedTraceback(_escape_lines(_mask("".join(texts).rstrip())))


def _mark_lines(text: str) -> str:
    return text.rstrip("\n").replace("\n", f"\n{CONTINUATION}")


def _escape_lines(text: str) -> str:
    return _ESCAPABLE.sub(lambda match: printable(match[0]), text)


def _mask(text: str) -> str:
    """Mask the secrets in an exception text, and drop the middle of a long text."""
    if len(text) <= 2 * END_BYTES:
        return mask_secrets(text)
    return mask_and_truncate(text, max_bytes=END_BYTES) + mask_and_truncate(
        text, max_bytes=END_BYTES, keep_end=True
    )


def _sanitize_argument(value: Any) -> Any:
    if isinstance(value, BaseException):
        return _EscapedText(_mask(str(value)))
    is_unsafe = isinstance(value, str) and not isinstance(value, Verbatim) and not value.isprintable()
    return _EscapedText(value) if is_unsafe else value


class _EscapedText(str):
    """A log argument that keeps its value but escapes control characters when it is formatted."""

    __slots__ = ()

    def __str__(self) -> str:
        return printable(self[:])
