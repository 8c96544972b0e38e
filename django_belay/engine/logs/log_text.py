"""The text that a job's log stores for a record.

A record is stored as its message and traceback, unless one of the project's handlers writes something else in their
place. Then that handler's output is stored. For ``logger.warning("%s paid", "Jane")``:

===========================  ===========================
The handler writes           The job's log stores
===========================  ===========================
``09:30 WARNING Jane paid``  ``Jane paid``
``09:30 WARNING *** paid``   ``09:30 WARNING *** paid``
===========================  ===========================

This covers structlog too, whose message is a dictionary that only its formatter can render.
"""

import copy
import json
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from logging.handlers import QueueListener
from typing import Any, Final, NamedTuple

from django_belay.contract.tracebacks import format_traceback
from django_belay.utils.masking import mask_and_truncate

MAX_MESSAGE_BYTES: Final = 2_048
MAX_TRACEBACK_BYTES: Final = 4_096
_COLOR: Final = re.compile(r"\x1b\[[0-9;]*m")
_PLAIN: Final = logging.Formatter()

#: A handler, and a record as that handler's filters left it.
Delivery = tuple[logging.Handler, logging.LogRecord]


class Text(NamedTuple):
    text: str
    is_formatted: bool = False


def render(
    record: logging.LogRecord,
    handlers: Sequence[logging.Handler],
    delivered: list[Delivery],
    unwatched: Sequence[logging.Handler],
) -> Text:
    """Return a record's masked text, without changing the record.

    ``delivered`` has those of its logger's ``handlers`` that have written it. The ``unwatched`` ones may have too.
    """
    try:
        if delivered and unwatched:
            delivered = [*delivered, *_apply_filters(record, unwatched)]
        original = _list_parts(record)
        for handler, filtered in _follow_queues(delivered or _apply_filters(record, handlers)):
            parts = original if filtered is record else _list_parts(filtered)
            output = _format(handler, filtered, trace=parts[1])
            if not all(part in output or _contains_escaped(output, part) for part in parts if part):
                return Text(_shorten(_COLOR.sub("", output)), is_formatted=True)
            if parts != original:
                return Text(_format_plainly(filtered))
        return Text(_format_plainly(record))
    except Exception as error:  # The arguments are left out, because they may not have been redacted.
        template = record.msg if type(record.msg) is str else type(record.msg).__name__
        text = f"{template} (could not be formatted: {type(error).__name__})"
        return Text(mask_and_truncate(text, max_bytes=MAX_MESSAGE_BYTES))


def _format(handler: logging.Handler, record: logging.LogRecord, *, trace: str) -> str:
    """Return a handler's output as text. A formatter for a log server may return bytes or a dictionary instead."""
    output: object = handler.format(copy.copy(record))
    if isinstance(output, str):
        return output
    if isinstance(output, bytes | bytearray):
        text = output.decode(errors="replace")
    else:
        text = json.dumps(output, ensure_ascii=False, skipkeys=True, default=str)
    if trace and not _writes_exceptions(handler, record):  # So it has redacted nothing in the traceback.
        return f"{text}\n{trace}"
    return text


def _writes_exceptions(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether a handler's output includes the message of a record's exception."""
    probe, marker = copy.copy(record), "probe of the formatter"
    probe.exc_info, probe.exc_text = (Exception, Exception(marker), None), None
    return marker in repr(handler.format(probe))


def _contains_escaped(output: str, part: str) -> bool:
    """Return whether a handler wrote a text escaped for JSON."""
    return any(json.dumps(part, ensure_ascii=is_ascii)[1:-1] in output for is_ascii in (True, False))


def _apply_filters(record: logging.LogRecord, handlers: Sequence[logging.Handler]) -> list[Delivery]:
    """Apply copies of the filters of the handlers that would write the record if it were at least a warning.

    If they all reject it, they all count, because ``RequireDebugTrue`` would otherwise empty the log. Handlers that
    take only errors are left out, because their filters may count records to limit alerts.
    """
    record = copy.copy(record)
    accepted: list[Delivery] = []
    rejected: list[Delivery] = []
    for handler in handlers:
        if handler.level <= max(record.levelno, logging.WARNING):
            filtered, deliveries = record, accepted
            for one in map(_copy_filter, handler.filters):
                result = getattr(one, "filter", one)(filtered)
                if isinstance(result, logging.LogRecord):  # A replacement.
                    filtered = result
                elif not result:
                    deliveries = rejected
            deliveries.append((handler, filtered))
    return accepted or rejected


def _copy_filter(original: Any) -> Any:
    """Copy a filter, because one that drops repeats or limits a rate must count only its handler's records."""
    with suppress(Exception):
        return copy.deepcopy(original)
    with suppress(Exception):  # Share only what can't be copied, such as a lock or a connection.
        duplicate = copy.copy(original)
        for name, value in vars(original).items():
            with suppress(Exception):
                vars(duplicate)[name] = copy.deepcopy(value)
        return duplicate
    return original  # It must still run, because it may redact.


def _follow_queues(deliveries: list[Delivery]) -> Iterator[Delivery]:
    """Add the handlers behind a ``QueueHandler``. ``LOGGING`` gives it a ``listener``."""
    for handler, record in deliveries:
        listener = getattr(handler, "listener", None)
        if isinstance(listener, QueueListener):
            yield from _apply_filters(record, listener.handlers)
        yield handler, record


def _list_parts(record: logging.LogRecord) -> list[str]:
    """Return what a standard formatter writes for a record's message, traceback and stack."""
    trace = record.exc_text or (_PLAIN.formatException(record.exc_info) if record.exc_info else "")
    return [record.getMessage(), trace, record.stack_info or ""]


def _shorten(output: str) -> str:
    """Keep the start of a long output, which has the message, and its end, which has the exception."""
    limit = MAX_MESSAGE_BYTES + MAX_TRACEBACK_BYTES
    if len(output.encode(errors="replace")) <= limit:
        return mask_and_truncate(output, max_bytes=limit)
    start = mask_and_truncate(output, max_bytes=MAX_MESSAGE_BYTES)
    return start + mask_and_truncate(output, max_bytes=MAX_TRACEBACK_BYTES, keep_end=True)


def _format_plainly(record: logging.LogRecord) -> str:
    parts = [mask_and_truncate(record.getMessage(), max_bytes=MAX_MESSAGE_BYTES)]
    if record.exc_text:  # A filter may have redacted it.
        parts.append(mask_and_truncate(record.exc_text, max_bytes=MAX_TRACEBACK_BYTES, keep_end=True))
    elif record.exc_info:
        with suppress(Exception):
            if record.exc_info[1] is not None:
                parts.append(format_traceback(record.exc_info[1], max_bytes=MAX_TRACEBACK_BYTES).rstrip())
    if record.stack_info:
        parts.append(mask_and_truncate(record.stack_info, max_bytes=MAX_MESSAGE_BYTES, keep_end=True))
    return "\n".join(parts)
