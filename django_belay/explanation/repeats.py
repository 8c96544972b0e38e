"""List the work that a fork does again."""

from collections.abc import Sequence
from typing import Final

from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.formatting import format_number
from django_belay.contract.actions import Retry
from django_belay.contract.job import Step
from django_belay.contract.names import is_reserved
from django_belay.records import cleanup
from django_belay.records.compensations import find_undone_step, is_work
from django_belay.records.encrypted_data import reveal_value
from django_belay.records.reserved import (
    AWAIT,
    CHILDREN_WAIT,
    EFFECTS,
    FAILED,
    MESSAGE_SIGNAL,
    REQUEST,
    SLEEP,
    SPAWN,
)
from django_belay.records.step_history import described_steps, read_header, read_value, without_until
from django_belay.records.unfinished_calls import list_unanswered
from django_belay.storage.base import NewStep

from .errors import get_last_error
from .facts import JobFacts
from .requests import find_prompts, quote_prompt

MAX_REPEATS: Final = 20


def list_repeats(
    facts: JobFacts, steps: Sequence[Step], kept: Sequence[Step | NewStep], *, replace: bool = False
) -> list[str]:
    """Describe the first calls in a history that a fork does not keep. A finished step stands for those inside it."""
    omitted = {step.name for step in kept}
    dropped = [step for step in steps if step.name not in omitted]
    approvals = {step.name.removeprefix(REQUEST) for step in dropped if step.name.startswith(REQUEST)}
    prompts = find_prompts((step.name, step.value) for step in dropped) if facts.with_payloads else {}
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
            if not is_reserved(call) and len(labels) < MAX_REPEATS:
                label += f" ({_describe_undo(facts, call, replace=replace)})"
            labels[EFFECTS if call.startswith(EFFECTS) else call] = label
    unanswered = [call for call in _list_unanswered(facts, steps, kept) if call not in labels]
    text = _(
        "step {name} (it has no result but may have had an effect, and gets a new idempotency key; {undo})"
    )
    listed = _shorten(list(labels.values())) + _shorten(
        [text.format(name=call, undo=_describe_undo(facts, call, replace=replace)) for call in unanswered]
    )
    has_died = facts.job.state != "running" and get_last_error(facts.job).get("error") == "lease_expired"
    if has_died and not unanswered:
        listed.append(_("any step that was running when its worker died (it gets a new idempotency key)"))
    if facts.running_step:
        listed.append(
            _("step {name} (it is running, and will finish in the original too)").format(
                name=facts.running_step
            )
        )
    elif facts.job.state == "running":
        listed.append(_("any step that is running (it will finish in the original too)"))
    return listed


def _shorten(labels: list[str]) -> list[str]:
    more = len(labels[MAX_REPEATS:])
    return (
        [*labels[:MAX_REPEATS], _("and {count} more").format(count=format_number(more))] if more else labels
    )


def _list_unanswered(facts: JobFacts, steps: Sequence[Step], kept: Sequence[Step | NewStep]) -> list[str]:
    """Return the calls without a result that the fork makes again, except the one that is running."""
    # A finished step stands for those inside it, and the fork raises a kept failure without making its call.
    covered = {step.name for step in steps} | {step.name.removeprefix(FAILED) for step in kept}
    calls = list_unanswered(facts.job.errors if facts.job.state != "succeeded" else [], steps)
    return [
        call
        for call, parents in calls.items()
        if covered.isdisjoint((call, *parents)) and call != facts.running_step
    ]


def _describe_undo(facts: JobFacts, call: str, *, replace: bool) -> str:
    """Say whether a step's work still stands when the fork repeats it. Only ``undo=`` shows what a cleanup undoes."""
    job = facts.job
    undone = [] if job.state == "succeeded" else [find_undone_step(name) for name in facts.compensations]
    has_undo = any(f"{call}/".startswith(f"{one}/") for one in undone if one)
    if not (job.is_finished or replace) and has_undo:
        return _("undone first only if you replace the job")
    if not has_undo:
        is_unknown = any(one is None or one.startswith(f"{call}/") for one in undone)
        has_handled = not facts.markers.isdisjoint((cleanup.STARTED, cleanup.UNDONE))
        return _("possibly undone") if is_unknown or has_handled else _("not undone")
    if any(other.state in Retry.states for other in facts.cleanup_jobs):
        return _("possibly undone")
    return (
        _("already undone")
        if job.is_finished and not facts.awaits_compensations
        else _("will be undone first")
    )


def _describe(step: Step) -> str:
    name = step.name
    if name.startswith(SPAWN):
        return _("child jobs {name} (including any that succeeded)").format(name=name.removeprefix(SPAWN))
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
    match reveal_value(read_value(effects), conf.get().encryption_keys):
        case {"sends": [str(), sends]}:
            return bool(sends)
        case dict():  # Earlier releases don't tell them from events, and nor can a process that lacks the key.
            return True
    return False
