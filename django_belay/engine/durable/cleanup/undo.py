"""Store and withdraw the compensations of ``@step(undo=...)``. ``records.compensations`` says when they apply."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import ismethod
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.cleanup import compensations, known_steps, stored_arguments
from django_belay.engine.durable.cleanup.compensations import RESULT
from django_belay.engine.durable.history.fingerprints import fingerprint, fingerprint_argument
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature
from django_belay.records.compensations import (
    Unfinished,
    find_undone_step,
    get_call,
    iter_versions,
    name_undo,
)
from django_belay.records.reserved import CLEANUP
from django_belay.records.step_history import Header, read_value

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.step_call import StepDefinition


def check_options(definition: StepDefinition, *, where: str) -> None:
    """Raise ``ConfigurationError`` unless a step's undo can be called with its arguments and its result."""
    undo = definition.undo
    if definition.undo_unfinished and (undo is None or definition.atomic):
        raise ConfigurationError(f"{where}: undo_unfinished needs undo, and a step that is not atomic.")
    if undo is None:
        return
    if not (known_steps.find_definition(undo) and known_steps.is_startup()):
        raise ConfigurationError(
            f"{where}: undo must be a @step function. Another worker must be able to find both steps, so define "
            "them in modules that are imported at startup."
        )
    available = read_signature(definition.function).parameters
    for name, parameter in read_signature(undo).parameters.items():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            problem = "cannot be passed by name"
        elif name == RESULT and name in available:
            problem = "is also a parameter of the step"
        elif name != RESULT and name not in available and parameter.default is parameter.empty:
            problem = "would get no value"
        else:
            continue
        raise ConfigurationError(
            f"{where}: the parameter {name!r} of {undo.__name__}() {problem}. An undo gets the step's arguments "
            f"by name ({', '.join(available) or 'it has none'}), and its return value as {RESULT!r}."
        )


def declare(
    attempt: Attempt, definition: StepDefinition, header: Header, arguments: Mapping[str, Any]
) -> None:
    """Store the undo of a call that is about to run, unless an earlier attempt has. This blocks."""
    undo, steps = definition.undo, attempt.steps
    if undo is None or attempt.run.job.kind.startswith(CLEANUP):  # Nothing undoes a cleanup.
        return
    name = known_steps.require_name(undo, f"Step {definition.name!r}")
    parameters = read_signature(undo).parameters
    values = {**_get_defaults(definition), **arguments}
    wanted = {key: value for key, value in values.items() if key in parameters}
    input, data = stored_arguments.encode(attempt.services, undo, (), wanted, path=name, omit=[RESULT])
    key = _make_key(definition, header.arguments or {})
    call = name_undo(header.call, name)
    # A step that is declared must start, and a cancellation must not come between a later step and a withdrawal.
    steps.defers_cancel = True
    with attempt.run.engine():
        versions = list(takewhile(steps.find, iter_versions(call)))
        if versions:
            latest = read_value(steps.history.steps[versions[-1]])
            if latest["key"] == key and compensations.decrypt(attempt, latest["arguments"]) == input:
                return
        value = {
            "module": undo.__module__,
            "step": name,
            # Without "input", a worker of an earlier release raises an error instead of ignoring "unfinished".
            "arguments": compensations.encrypt(attempt, input, data),
            "undoes": definition.name,
            "key": key,
            "unfinished": _get_policy(definition).value,
        }
        compensations.write(attempt, compensations.name_version(attempt, call), value, header.parents)


def _get_policy(definition: StepDefinition) -> Unfinished:
    if definition.atomic:
        return Unfinished.IGNORE
    return Unfinished.UNDO if definition.undo_unfinished else Unfinished.REPORT


def _get_defaults(definition: StepDefinition) -> dict[str, Any]:
    parameters = read_signature(definition.function).parameters.values()
    return {one.name: one.default for one in parameters if one.default is not one.empty}


def _make_key(definition: StepDefinition, fingerprints: Mapping[str, str]) -> str:
    """Return a digest that is the same for all calls of a step with the same arguments."""
    return fingerprint([definition.name, dict(fingerprints)])


def withdraw(
    attempt: Attempt, step: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Withdraw the undo of each call that the run has made or replayed with these arguments. This blocks."""
    if ismethod(step):
        args = (step.__self__, *args)
        step = step.__func__
    definition = known_steps.find_definition(step)
    if definition is None or definition.undo is None:
        raise ConfigurationError(
            "Pass ctx.withdraw_undo() a step that has an undo, followed by its arguments."
        )
    arguments = read_signature(definition.function).bind(*args, **kwargs).arguments
    compared = {name: value for name, value in arguments.items() if name not in definition.ignored}
    key = _make_key(definition, {name: fingerprint_argument(name, value) for name, value in compared.items()})
    with attempt.calls.durable(), attempt.run.engine():
        history = attempt.steps.history
        latest = {get_call(name): name for name in history.undos.get(key, ())}.values()
        reached = [name for name in latest if name in history.used or find_undone_step(name) in history.used]
        if not reached and not _has_call_without_undo(attempt, definition, key):
            raise ConfigurationError(
                f"ctx.withdraw_undo() found no earlier call of {definition.name!r} with these arguments. "
                "Pass the same arguments as to the step."
            )
        for name in reached:
            compensations.withdraw(attempt, name)


def _has_call_without_undo(attempt: Attempt, definition: StepDefinition, key: str) -> bool:
    """Return whether an earlier run made the call, as it may have before the step had an undo."""
    headers = attempt.steps.history.calls.values()
    own = (one for one in headers if one.call.rpartition("#")[0].endswith(definition.name))
    return any(_make_key(definition, header.arguments or {}) == key for header in own)
