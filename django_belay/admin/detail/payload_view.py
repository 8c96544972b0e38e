"""Loading a single payload for the view that shows it in full."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, unquote

from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast, Length
from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext as _

from django_belay.admin.payload import format_full_value
from django_belay.contract import envelope
from django_belay.contract.envelope import Opaque
from django_belay.contract.step_history import plain_value
from django_belay.models import Event, Job, Signal, Step

#: Larger values are not sent to the browser.
MAX_BYTES: Final = 16 * 1_048_576


def signal_key(scope: str, name: str) -> str:
    """Join a signal's scope and name into one string. The scope is quoted because both can contain spaces."""
    return f"{quote(scope, safe=':')} {name}"


def load_payload_text(job_id: int, source: str, name: str) -> str | None:
    """Return a payload as text, or ``None`` if it does not exist.

    Args:
        source: ``"step"``, ``"event"``, ``"signal"`` or the name of a job column.
        name: The step name, the event number or the :func:`signal_key`.
    """
    rows, column = _locate(job_id, source, name)
    if rows is None:
        return None
    is_binary = column in ("value", "result")
    size = Length(column) if is_binary else Length(Cast(column, TextField()))
    length = rows.annotate(size=size).values_list("size", flat=True).first()
    if length is None:
        return None
    if length > MAX_BYTES:
        return _("This value is too large to display (%(size)s).") % {"size": filesizeformat(length)}
    value = rows.values_list(column, flat=True).first()
    if is_binary:
        value = envelope.decode_or_opaque(value)
    if source == "step":
        value = plain_value(name, value)
    return format_full_value(value.as_json() if isinstance(value, Opaque) else value)


def _locate(job_id: int, source: str, name: str) -> tuple[QuerySet[Any] | None, str]:
    if job_id >= 2**63 or "\0" in name:
        return None, ""
    if source == "step":
        return Step.objects.filter(job_id=job_id, name=name), "value"
    if source == "event" and name.isascii() and name.isdigit() and len(name) < 10:
        return Event.objects.filter(job_id=job_id, seq=int(name)), "payload"
    if source == "signal":
        scope, _space, signal = name.partition(" ")
        return Signal.objects.filter(scope=unquote(scope), name=signal), "payload"
    if source in ("input", "meta", "result", "errors"):
        return Job.objects.filter(pk=job_id), source
    return None, ""
