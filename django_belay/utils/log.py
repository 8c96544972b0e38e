"""Loggers that escape control characters, mask secrets in exceptions, and never raise."""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from django_belay.contract.error_entry import mask_and_truncate
from django_belay.contract.masking import mask_secrets
from django_belay.contract.printable import printable

#: How many bytes to log from each end of a long exception text. Scanning megabytes for secrets would
#: block every other thread in the process for minutes.
END_BYTES: Final = 16_384


class Verbatim(str):
    """A trusted log argument whose line breaks are not escaped."""

    __slots__ = ()


@cache
def get_logger(name: str) -> logging.Logger:
    """Return the named logger, wrapped to sanitize its records and catch logging errors.

    Kinds, queue names, node names and error messages come from untrusted rows and must not be able to forge
    log lines. A project's broken filter or handler must not stop a worker loop or an ack.
    """
    logger = logging.getLogger(name)
    logger.handle = partial(_handle, logger.handle)  # type: ignore[method-assign]
    return logger


def _handle(handle: Callable[[logging.LogRecord], None], record: logging.LogRecord) -> None:
    try:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_sanitize_argument, record.args))
        if record.exc_info and not record.exc_text:
            # Formatters print exc_text. Error trackers still receive the original exception in exc_info.
            record.exc_text = _mask("".join(traceback.format_exception(*record.exc_info)).rstrip())
        handle(record)
    except Exception:
        with contextlib.suppress(Exception):  # stderr may be closed.
            traceback.print_exc()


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
