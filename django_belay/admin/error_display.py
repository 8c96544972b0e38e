"""Display of the entries in a job's ``errors`` column, including entries written by other SDKs."""

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_belay.contract.error_entry import OMITTED
from django_belay.records.reserved import ERASED_MARKER

from .payload import Payload, sanitize

#: Descriptions of the error codes and cancel reasons that the engine writes.
_ENGINE_ERRORS: Final[dict[str, Callable[[], str]]] = {
    "lease_expired": lambda: _("Worker lost (lease expired)"),
    "budget_exceeded": lambda: _("Budget exceeded"),
    "cancel_requested": lambda: _("Cancelled on request"),
    "dependency_failed": lambda: _("A dependency did not succeed"),
    "the end of the job could not be stored": lambda: _("The outcome could not be stored"),
    "cancelled": lambda: _("Job cancelled"),
}


#: The engine's frames at the start of a traceback, if a frame of other code follows them.
_ENGINE_FRAMES: Final = re.compile(
    r'(?<=\(most recent call last\):\n)(?>(?:  File "(?:[^"\n]*/)?django_belay/.*\n(?:    .*\n)*)+)(?=  File )'
)


class Cause(NamedTuple):
    """An error, and the line that raised it. ``file`` and ``source`` are empty if the traceback omits that line."""

    message: str
    trace: str = ""
    location: str = ""
    file: str = ""
    source: str = ""


def describe_error(entry: dict[str, Any]) -> str:
    """Return a generic description of an error that is safe to show without the payload permission."""
    if type(entry.get(OMITTED)) is int:
        return format_html(_("Errors omitted: {count}"), count=entry[OMITTED])
    for key in ("error", "reason"):
        if (known := _ENGINE_ERRORS.get(str(entry.get(key)))) is not None:
            return known()
    if "error" not in entry and "reason" in entry:
        return _("Job cancelled")
    number = entry.get("attempt")
    if type(number) is not int:  # Other SDKs may store arbitrary text here.
        return _("Erased.") if entry.get("error") == ERASED_MARKER else _("Failed")
    return format_html(_("Attempt {number} failed"), number=number)


def describe_exception(exception: str) -> str:
    """Return the label for the ``exception`` of a ``FailureGroup``."""
    known = _ENGINE_ERRORS.get(exception)
    return known() if known else sanitize(exception) or _("Other errors")


def get_error_message(entry: dict[str, Any]) -> Payload | None:
    """Return the error's message as an expandable payload, or ``None`` if it has no message."""
    parts = [entry.get("type"), entry.get("error"), entry.get("detail"), entry.get("reason")]
    texts = [str(part) for part in parts if part and str(part) not in (*_ENGINE_ERRORS, ERASED_MARKER)]
    text = sanitize(": ".join(dict.fromkeys(texts)))
    if not text or type(entry.get(OMITTED)) is int:
        return None
    line, _newline, rest = text.partition("\n")
    return Payload(line=line, text=text if rest else "")


def get_traceback(entry: dict[str, Any]) -> str:
    """Return the error's traceback, starting at the job's own code."""
    return _ENGINE_FRAMES.sub("", sanitize(str(entry.get("traceback") or "")))


def get_cause(entry: dict[str, Any], *, with_payloads: bool) -> Cause:
    """Describe an error, with the frame of its traceback that the entry's ``location`` names."""
    if (message := get_error_message(entry) if with_payloads else None) is None:
        return Cause(describe_error(entry))
    location, trace = sanitize(str(entry.get("location") or "")), get_traceback(entry)
    line, _in, function = location.partition(":")[2].partition(" in ")
    frame = rf'File "(.*)", line {re.escape(line)}, in {re.escape(function)}\n(?:[ |]{{4,}}+(?!File ")(.*))?'
    file, source = (re.findall(frame, trace) or [("", "")])[-1]
    return Cause(message.text or message.line, trace, location, file, source)
