"""The package's loggers: no value forges a line, no failure tells a password, nothing raises into who logs."""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from django_belay.contract.error_entry import discreet
from django_belay.contract.masking import mask_secrets
from django_belay.contract.printable import printable

#: Bytes of a failure's beginning and of its end that are logged. To look through megabytes for secrets takes
#: minutes, in which no other thread of the process runs.
END_BYTES: Final = 16_384


class Verbatim(str):
    """Lines of our own making, shown as they are."""

    __slots__ = ()


@cache
def get_logger(name: str) -> logging.Logger:
    """The logger of this name.

    Kinds, queues, names of nodes and texts of errors come from rows that anybody may have written: each
    stays in its line. A project's broken filter or handler must not stop a loop or a job's end.
    """
    logger = logging.getLogger(name)
    logger.handle = partial(_handle, logger.handle)  # type: ignore[method-assign]
    return logger


def _handle(handle: Callable[[logging.LogRecord], None], record: logging.LogRecord) -> None:
    try:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_in_one_line, record.args))
        if record.exc_info and not record.exc_text:
            # What formatters print; who collects exceptions gets this one as it is.
            record.exc_text = _masked("".join(traceback.format_exception(*record.exc_info)).rstrip())
        handle(record)
    except Exception:
        with contextlib.suppress(Exception):  # standard error may be closed or gone
            traceback.print_exc()


def _masked(text: str) -> str:
    """What a failure says, without its secrets, and without its middle where it is long."""
    if len(text) <= 2 * END_BYTES:
        return mask_secrets(text)
    return discreet(text, max_bytes=END_BYTES) + discreet(text, max_bytes=END_BYTES, keep_end=True)


def _in_one_line(value: Any) -> Any:
    if isinstance(value, Exception):
        return _Shown(_masked(str(value)))
    return _Shown(value) if type(value) is str and not value.isprintable() else value


class _Shown(str):
    """The same text to whoever collects the arguments, printable to who formats them."""

    __slots__ = ()

    def __str__(self) -> str:
        return printable(self[:])
