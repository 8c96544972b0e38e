"""One payload of a job in full."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, unquote

from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast, Length
from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext as _

from django_belay.admin.payload import whole
from django_belay.contract import envelope
from django_belay.contract.envelope import Opaque
from django_belay.models import Event, Job, Signal, Step

#: Beyond this a browser is the wrong tool.
MAX_BYTES: Final = 16 * 1_048_576


def signal_key(scope: str, name: str) -> str:
    """A signal as one text; scope and name may both have spaces."""
    return f"{quote(scope, safe=':')} {name}"


def stored_value(job_id: int, of: str, name: str) -> str | None:
    """A payload as text; ``None`` where there is none.

    Args:
        of: ``step``, ``event``, ``signal``, or a column of the job.
        name: Of the step, the event's number, or a signal's :func:`signal_key`.
    """
    rows, column = _rows(job_id, of, name)
    if rows is None:
        return None
    is_binary = column in ("value", "result")
    size = Length(column) if is_binary else Length(Cast(column, TextField()))
    found = rows.annotate(size=size).values_list("size", flat=True).first()
    if found is None:
        return None
    if found > MAX_BYTES:
        return _("%(size)s: too much for a page.") % {"size": filesizeformat(found)}
    value = rows.values_list(column, flat=True).first()
    return _text(envelope.decode_or_opaque(value) if is_binary else value)


def _rows(job_id: int, of: str, name: str) -> tuple[QuerySet[Any] | None, str]:
    if job_id >= 2**63 or "\0" in name:
        return None, ""
    if of == "step":
        return Step.objects.filter(job_id=job_id, name=name), "value"
    if of == "event" and name.isascii() and name.isdigit() and len(name) < 10:
        return Event.objects.filter(job_id=job_id, seq=int(name)), "payload"
    if of == "signal":
        scope, _space, signal = name.partition(" ")
        return Signal.objects.filter(scope=unquote(scope), name=signal), "payload"
    if of in ("input", "meta", "result", "errors"):
        return Job.objects.filter(pk=job_id), of
    return None, ""


def _text(value: Any) -> str:
    return whole(value.as_json() if isinstance(value, Opaque) else value)
