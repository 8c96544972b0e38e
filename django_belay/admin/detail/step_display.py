"""An SDK's own steps in words: what ``$sleep:nap`` and its like say of the job."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import clock_time, number, read, with_distance
from django_belay.admin.payload import decode, named
from django_belay.contract import envelope
from django_belay.contract.names import CHILDREN_SIGNAL

NOTHING: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """What a step of an SDK's own says.

    Attributes:
        tone: ``wait`` where the job stopped for something, ``still`` where it only made a note.
        value: What came with it, to be shown as a payload; ``NOTHING`` without one.
        parks: Whether the run ended there, so that the next entry belongs to another one.
        until: When a sleep is over.
        spawned: The name of a spawn; its children stand with this entry.
    """

    text: str
    tone: str = "still"
    value: Any = NOTHING
    parks: bool = False
    until: datetime | None = None
    spawned: str | None = None


def tell(name: str, data: bytes | None, now: datetime) -> Told:
    """A reserved step in words; one of another SDK is named and not interpreted (rule 3)."""
    value: Any = NOTHING if data is None else decode(data)
    if data is not None and not envelope.is_etf(bytes(data)):
        kind, _colon, rest = name.removeprefix("$").partition(":")
        told = _TELLERS[kind](rest, value, now) if kind in _TELLERS else None
        if told is not None:
            return told
    return Told(text=format_html(_("A note of its SDK: {name}"), name=named(name)), value=value)


def _sleep(name: str, value: Any, now: datetime) -> Told | None:
    until = read(value)
    if until is None:
        return None
    if until <= now:
        text = format_html(_("Slept until {when}: {name}"), when=clock_time(until, now), name=named(name))
    else:
        text = format_html(_("Sleeps until {when}: {name}"), when=with_distance(until, now), name=named(name))
    return Told(text=text, tone="wait", parks=True, until=until)


def _spawn(name: str, value: Any, now: datetime) -> Told | None:
    if not isinstance(value, list):
        return None
    text = ngettext("Spawned {count} child: {name}", "Spawned {count} children: {name}", len(value))
    return Told(text=format_html(text, count=number(len(value)), name=named(name)), spawned=name)


def _clear(name: str, value: Any, now: datetime) -> Told | None:
    text = _("Cleared the signal {name}") if value is True else _("Found no signal {name} to clear")
    return Told(text=format_html(text, name=named(name.rpartition(":")[0])))


def _await(name: str, value: Any, now: datetime) -> Told | None:
    if not isinstance(value, dict):
        return None
    if name.endswith(":until"):
        return _park(name.removesuffix(":until").rpartition(":")[0], value, now)
    signal = named(name.rpartition(":")[0])
    if value.get("timeout") is True:
        return Told(text=format_html(_("No signal {name} came in time"), name=signal), tone="wait")
    if "payload" not in value:
        return None
    return Told(text=format_html(_("Went on with the signal {name}"), name=signal), value=value["payload"])


def _park(signal: str, value: dict[str, Any], now: datetime) -> Told:
    if signal == CHILDREN_SIGNAL:
        return Told(text=_("Parked until its children have ended"), tone="wait", parks=True)
    until = read(value.get("until"))
    if until is None:
        text = format_html(_("Parked until the signal {name} comes"), name=named(signal))
    else:
        text = format_html(
            _("Parked until the signal {name} comes, or until {when}"),
            name=named(signal),
            when=clock_time(until, now),
        )
    return Told(text=text, tone="wait", parks=True)


_TELLERS = {"sleep": _sleep, "spawn": _spawn, "clear": _clear, "await": _await}
