"""Readable descriptions of internal steps, such as ``$sleep:nap``."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import format_number, format_time, format_timestamp, parse_timestamp
from django_belay.admin.payload import decode, format_name
from django_belay.contract import envelope
from django_belay.contract.names import CHILDREN_SIGNAL

NO_VALUE: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class StepDescription:
    """The timeline description of an internal step.

    Attributes:
        tone: ``"wait"`` if the job waited at this step, otherwise ``"still"``.
        value: The payload to display, or ``NO_VALUE``.
        parks: Whether the job stopped running at this step, so that the next step belongs to a later run.
        until: The end of a sleep.
        spawned: The name of a spawn, whose child jobs are listed with this step.
    """

    text: str
    tone: str = "still"
    value: Any = NO_VALUE
    parks: bool = False
    until: datetime | None = None
    spawned: str | None = None


def describe_internal_step(name: str, data: bytes | None, now: datetime) -> StepDescription:
    """Describe an internal step. Other SDKs' internal steps are private, so they are not interpreted."""
    value: Any = NO_VALUE if data is None else decode(data)
    if data is not None and not envelope.is_etf(bytes(data)):
        kind, _colon, rest = name.removeprefix("$").partition(":")
        description = _DESCRIBERS[kind](rest, value, now) if kind in _DESCRIBERS else None
        if description is not None:
            return description
    return StepDescription(text=format_html(_("Internal step {name}"), name=format_name(name)), value=value)


def _sleep(name: str, value: Any, now: datetime) -> StepDescription | None:
    until = parse_timestamp(value)
    if until is None:
        return None
    if until <= now:
        template = _("Slept until {when}: {name}")
        text = format_html(template, when=format_time(until, now), name=format_name(name))
    else:
        template = _("Sleeping until {when}: {name}")
        text = format_html(template, when=format_timestamp(until, now), name=format_name(name))
    return StepDescription(text=text, tone="wait", parks=True, until=until)


def _spawn(name: str, value: Any, now: datetime) -> StepDescription | None:
    if not isinstance(value, list):
        return None
    text = ngettext("Spawned {count} child job: {name}", "Spawned {count} child jobs: {name}", len(value))
    text = format_html(text, count=format_number(len(value)), name=format_name(name))
    return StepDescription(text=text, spawned=name)


def _clear(name: str, value: Any, now: datetime) -> StepDescription | None:
    text = _("Cleared signal {name}") if value is True else _("No signal {name} to clear")
    return StepDescription(text=format_html(text, name=format_name(name.rpartition(":")[0])))


def _await(name: str, value: Any, now: datetime) -> StepDescription | None:
    if not isinstance(value, dict):
        return None
    if name.endswith(":until"):
        return _park(name.removesuffix(":until").rpartition(":")[0], value, now)
    signal = format_name(name.rpartition(":")[0])
    if value.get("timeout") is True:
        text = format_html(_("Timed out waiting for signal {name}"), name=signal)
        return StepDescription(text=text, tone="wait")
    if "payload" not in value:
        return None
    text = format_html(_("Resumed with signal {name}"), name=signal)
    return StepDescription(text=text, value=value["payload"])


def _park(signal: str, value: dict[str, Any], now: datetime) -> StepDescription:
    if signal == CHILDREN_SIGNAL:
        return StepDescription(text=_("Started waiting for child jobs"), tone="wait", parks=True)
    until = parse_timestamp(value.get("until"))
    if until is None:
        text = format_html(_("Started waiting for signal {name}"), name=format_name(signal))
    else:
        template = _("Started waiting for signal {name} (timeout at {when})")
        text = format_html(template, name=format_name(signal), when=format_time(until, now))
    return StepDescription(text=text, tone="wait", parks=True)


_DESCRIBERS = {"sleep": _sleep, "spawn": _spawn, "clear": _clear, "await": _await}
