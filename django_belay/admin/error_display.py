"""Entries of a job's ``errors`` in words, whichever SDK wrote them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_belay.contract.error_entry import MAX_ENTRIES, OMITTED
from django_belay.models import Job

from .payload import Payload, legible

#: What the engine itself writes as an error or a reason.
_KNOWN: Final[dict[str, Callable[[], str]]] = {
    "lease_expired": lambda: _("The worker was lost: its lease ran out"),
    "budget_exceeded": lambda: _("Spent more than its budget"),
    "cancel_requested": lambda: _("Stopped, as it was asked to"),
    "dependency_failed": lambda: _("Cannot run: a job that it depends on did not succeed"),
    "cancelled": lambda: _("Was cancelled"),
}


def entries(job: Job) -> list[dict[str, Any]]:
    """The errors as objects, the oldest first; what is none becomes the text of one.

    Of more than this SDK keeps, those that it would keep: a page is no place for them all.
    """
    errors = job.errors if isinstance(job.errors, list) else []
    if len(errors) > MAX_ENTRIES:
        newest = errors[2 - MAX_ENTRIES :]
        errors = [errors[0], {OMITTED: len(errors) - len(newest) - 1}, *newest]
    return [entry if isinstance(entry, dict) else {"error": entry} for entry in errors]


def happened(entry: dict[str, Any]) -> str:
    """What an entry says without any text of the job's own."""
    if type(entry.get(OMITTED)) is int:
        return format_html(_("Errors left out here: {count}"), count=entry[OMITTED])
    for key in ("error", "reason"):
        if (known := _KNOWN.get(str(entry.get(key)))) is not None:
            return known()
    if "error" not in entry and "reason" in entry:
        return _("Was cancelled")
    number = entry.get("attempt")
    if type(number) is not int:  # another SDK's may be any text
        return _("Failed")
    return format_html(_("Attempt {number} failed"), number=number)


def said(entry: dict[str, Any]) -> Payload | None:
    """The error's own text: its first line, and the rest to be unfolded."""
    parts = [entry.get("type"), entry.get("error"), entry.get("detail"), entry.get("reason")]
    shown = [str(part) for part in parts if part and str(part) not in _KNOWN]
    text = legible(": ".join(dict.fromkeys(shown)))
    if not text or type(entry.get(OMITTED)) is int:
        return None
    line, _newline, rest = text.partition("\n")
    return Payload(line=line, text=text if rest else "")


def trace(entry: dict[str, Any]) -> str:
    """The traceback; empty without one."""
    return legible(str(entry.get("traceback") or ""))


def last_words(job: Job, *, with_payloads: bool) -> str:
    """In one line what went wrong, of a job that ended badly or will try again; what it got over is history."""
    found = entries(job)
    is_backing_off = (
        job.state == "ready" and job.attempt and found and found[-1].get("attempt") == job.attempt
    )
    if not found or not (is_backing_off or job.state in ("failed", "cancelled")):
        return ""
    own = said(found[-1]) if with_payloads else None
    return own.line if own is not None else happened(found[-1])
