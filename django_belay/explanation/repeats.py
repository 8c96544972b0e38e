"""List the finished work that a fork does again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from django.utils.translation import gettext as _

from django_belay._api.formatting import format_number
from django_belay.contract.job import Step
from django_belay.records.compensations import is_work
from django_belay.records.reserved import AWAIT, CHILDREN_WAIT, EFFECTS, MESSAGE_SIGNAL, REQUEST, SLEEP, SPAWN
from django_belay.records.step_history import described_steps, read_header, read_value, without_until
from django_belay.storage.base import NewStep

from .requests import find_prompts, quote_prompt

MAX_REPEATS: Final = 20


def list_repeats(steps: Sequence[Step], kept: Sequence[Step | NewStep], *, with_payloads: bool) -> list[str]:
    """Describe the first calls in a history that a fork does not keep. A finished step stands for those inside it."""
    omitted = {step.name for step in kept}
    dropped = [step for step in steps if step.name not in omitted]
    approvals = {step.name.removeprefix(REQUEST) for step in dropped if step.name.startswith(REQUEST)}
    prompts = find_prompts((step.name, step.value) for step in dropped) if with_payloads else {}
    enclosing = approvals.union(step.name for step in steps)
    for step in dropped:
        header = read_header(step)
        if header and enclosing.intersection(header.parents):
            omitted.update(described_steps(step))

    labels: dict[str, str] = {}
    for step in dropped:
        call = without_until(step.name).removeprefix(REQUEST)
        if call in approvals:  # Someone must answer it, even if it is inside a step.
            labels[call] = _("approval {name}").format(
                name=quote_prompt(prompts[call]) if call in prompts else call
            )
        elif call not in omitted and (label := _describe(step)):
            labels[EFFECTS if call.startswith(EFFECTS) else call] = label
    listed = list(labels.values())
    if len(listed) > MAX_REPEATS:
        listed[MAX_REPEATS:] = [_("and {count} more").format(count=format_number(len(listed) - MAX_REPEATS))]
    return listed


def _describe(step: Step) -> str:
    name = step.name
    if name.startswith(SPAWN):
        return _("child jobs {name}").format(name=name.removeprefix(SPAWN))
    if name.startswith(SLEEP):
        return _("sleep {name}").format(name=name.removeprefix(SLEEP))
    if name.startswith(AWAIT) and not name.startswith(CHILDREN_WAIT):
        signal = without_until(name).removeprefix(AWAIT).rpartition(":")[0]
        return (
            _("wait for a message")
            if signal == MESSAGE_SIGNAL
            else _("wait for signal {name}").format(name=signal)
        )
    if name.startswith(EFFECTS):
        return _("enqueues, signals or messages outside steps") if _has_sends(step) else ""
    return _("step {name}").format(name=name) if is_work(name) else ""


def _has_sends(effects: Step) -> bool:
    match read_value(effects):
        case {"sends": [str(), sends]}:
            return bool(sends)
        case dict():  # Earlier releases don't tell them from events.
            return True
    return False
