"""Readable descriptions of internal steps, such as ``$sleep:nap``."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api import form_data
from django_belay._api.formatting import format_number
from django_belay.admin.formatting import format_time, format_timestamp
from django_belay.admin.payload import format_name, sanitize
from django_belay.contract import envelope
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved
from django_belay.explanation.requests import quote_prompt
from django_belay.explanation.times import parse_timestamp
from django_belay.explanation.values import decode
from django_belay.records.reserved import ANSWER, MESSAGE_SIGNAL, REQUEST, SLEEP
from django_belay.records.step_history import plain_value

NO_VALUE: Final = object()
#: Maximum characters of a prompt in a row, which must leave room for the decision.
MAX_ROW_PROMPT: Final = 36


@dataclass(frozen=True, slots=True, kw_only=True)
class StepDescription:
    """The timeline description of an internal step.

    Attributes:
        tone: The color of the timeline entry.
        value: The payload to display, or ``NO_VALUE``.
        error: A failure to display, in the format of a job's errors.
    """

    text: str
    tone: str = "still"
    value: Any = NO_VALUE
    error: dict[str, Any] | None = None


def describe_series(series: str, names: Sequence[str]) -> tuple[str, str]:
    """Return the label and the tone of a folded row of steps. ``series`` has ``*`` in place of each number."""
    if len(stems := {re.sub("#[0-9]+", "", name) for name in names}) == 1:
        series = stems.pop()
    series = re.sub(r"#\*|:\*$", "", series)
    kind, _colon, name = series[1:].partition(":") if is_reserved(series) else ("", "", series)
    labels = {
        "": (_("Step {name}"), "run"),
        "sleep": (_("Sleep {name}"), "wait"),
        "spawn": (_("Spawn {name}"), "still"),
        "await": (_("Wait for signal {name}"), "wait"),
        "retry": (_("Retry of step {name}"), "bad"),
        "failed": (_("Step {name} failed and the job continued"), "bad"),
        "approval": (_("Requested approval {name}"), "wait"),
        "answer": (_("Answer to request {name}"), "still"),
    }
    waits = {MESSAGE_SIGNAL: _("Wait for a message"), CHILDREN_SIGNAL: _("Wait for child jobs")}
    text, tone = labels.get(kind, (_("Internal step {name}"), "still"))
    return waits.get(name) or format_html(text, name=format_name(name if kind in labels else series)), tone


def describe_internal_step(
    name: str, data: bytes | None, now: datetime, prompts: Mapping[str, str]
) -> StepDescription:
    """Describe an internal step. Other SDKs' internal steps are private, so they are not interpreted.

    An approval request is named by its prompt, if ``prompts`` has its ID.
    """
    value: Any = NO_VALUE if data is None else plain_value(name, decode(data))
    if data is not None and not envelope.is_etf(bytes(data)):
        kind, _colon, rest = name.removeprefix("$").partition(":")
        if name.startswith((REQUEST, ANSWER)) and rest in prompts:
            rest = quote_prompt(prompts[rest], MAX_ROW_PROMPT)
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
    return StepDescription(text=text, tone="wait")


def describe_unfinished_sleep(name: str, until: datetime, now: datetime) -> StepDescription:
    """Describe a sleep that was due to end after the job finished."""
    template, name = _("Stopped sleeping before {when}: {name}"), name.removeprefix(SLEEP)
    return StepDescription(text=format_html(template, when=format_time(until, now), name=format_name(name)))


def _spawn(name: str, value: Any, now: datetime) -> StepDescription | None:
    if not isinstance(value, list):
        return None
    text = ngettext("Spawned {count} child job: {name}", "Spawned {count} child jobs: {name}", len(value))
    text = format_html(text, count=format_number(len(value)), name=format_name(name))
    return StepDescription(text=text)


def _clear(name: str, value: Any, now: datetime) -> StepDescription | None:
    text = _("Cleared signal {name}") if value is True else _("No signal {name} to clear")
    return StepDescription(text=format_html(text, name=format_name(name.rpartition(":")[0])))


def _await(name: str, value: Any, now: datetime) -> StepDescription | None:
    if not isinstance(value, dict):
        return None
    if name.endswith(":until"):
        return _park(name.removesuffix(":until").rpartition(":")[0], value, now)
    if name.startswith(MESSAGE_SIGNAL) and value.get("timeout") is True:
        return StepDescription(text=_("Timed out waiting for a message"), tone="wait")
    if name.startswith(MESSAGE_SIGNAL) and isinstance(value.get("payload"), dict):
        return StepDescription(
            text=_("Received a message"), tone="wait", value=value["payload"].get("payload")
        )
    signal = format_name(name.rpartition(":")[0])
    if value.get("timeout") is True:
        text = format_html(_("Timed out waiting for signal {name}"), name=signal)
        return StepDescription(text=text, tone="wait")
    if "payload" not in value:
        return None
    text = format_html(_("Resumed with signal {name}"), name=signal)
    return StepDescription(text=text, tone="wait", value=value["payload"])


def _park(signal: str, value: dict[str, Any], now: datetime) -> StepDescription:
    if signal == CHILDREN_SIGNAL:
        return StepDescription(text=_("Wait for child jobs"), tone="wait")
    if signal == MESSAGE_SIGNAL:
        return StepDescription(text=_("Wait for a message"), tone="wait")
    until = parse_timestamp(value.get("until"))
    if until is None:
        text = format_html(_("Wait for signal {name}"), name=format_name(signal))
    else:
        template = _("Wait for signal {name} (timeout at {when})")
        text = format_html(template, name=format_name(signal), when=format_time(until, now))
    return StepDescription(text=text, tone="wait")


def _failed(name: str, value: Any, now: datetime) -> StepDescription | None:
    match value:
        case {"error": str()}:
            text = format_html(_("Step {name} failed and the job continued"), name=format_name(name))
            return StepDescription(text=text, tone="bad", error=value)
        case {"cancelled_after": _}:
            return StepDescription(
                text=format_html(_("The job cancelled step {name}"), name=format_name(name))
            )
    return None


def _retry(name: str, value: Any, now: datetime) -> StepDescription | None:
    step, _colon, number = name.rpartition(":")
    if not isinstance(value, dict) or (until := parse_timestamp(value.get("until"))) is None:
        return None
    template = _("Attempt {number} of step {name} failed (retry at {when})")
    text = format_html(
        template, number=sanitize(number), name=format_name(step), when=format_time(until, now)
    )
    return StepDescription(text=text, tone="bad", error=value)


def _cost(name: str, value: Any, now: datetime) -> StepDescription:
    step, _colon, suffix = name.rpartition(":")
    if value is True:
        template, tone = _("Charged for step {name}"), "still"
    elif suffix == "pending":
        template, tone = _("The cost of step {name} could not be computed"), "bad"
    else:
        template, tone = _("Step {name} ran, but its result could not be stored"), "bad"
    return StepDescription(text=format_html(template, name=format_name(step)), tone=tone)


def _patch(name: str, value: Any, now: datetime) -> StepDescription | None:
    if not isinstance(value, bool):
        return None
    template = _("Patch {name}: using the new code") if value else _("Patch {name}: using the old code")
    return StepDescription(text=format_html(template, name=format_name(name)))


def _approval(name: str, value: Any, now: datetime) -> StepDescription:
    text = format_html(_("Requested approval {name}"), name=format_name(name))
    prompt = value.get("prompt", value) if isinstance(value, dict) else value
    is_shown_in_full = isinstance(prompt, str) and name == quote_prompt(prompt, len(prompt))
    return StepDescription(text=text, tone="wait", value=NO_VALUE if is_shown_in_full else prompt)


def _answer(name: str, value: Any, now: datetime) -> StepDescription | None:
    match value:
        case {"timed_out": True}:
            template, tone = _("Request {name} timed out"), "wait"
        case {"approved": True}:
            template, tone = _("Request {name} was approved"), "good"
        case {"approved": False}:
            template, tone = _("Request {name} was rejected"), "bad"
        case _:
            return None
    details = {key: form_data.to_plain(value[key]) for key in ("by", "comment", "data") if value.get(key)}
    return StepDescription(
        text=format_html(template, name=format_name(name)), tone=tone, value=details or NO_VALUE
    )


_DESCRIBERS = {
    "sleep": _sleep,
    "spawn": _spawn,
    "clear": _clear,
    "await": _await,
    "failed": _failed,
    "retry": _retry,
    "cost": _cost,
    "patch": _patch,
    "approval": _approval,
    "answer": _answer,
}
