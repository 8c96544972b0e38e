"""Check the undo of a step, and find the steps that stored compensations name. This never imports by name."""

import sys
from collections.abc import Callable
from contextvars import Context
from inspect import isfunction
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from django_belay._compat import lazy_imports
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.step_definition import RESULT, StepDefinition
from django_belay.engine.run import current_run
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature

# Each @step function that a worker defines without running a job.
_definitions: WeakKeyDictionary[Callable[..., Any], StepDefinition] = WeakKeyDictionary()
# Those that a job has defined, or imported for the first time. Another worker may not have them.
_late: WeakSet[Callable[..., Any]] = WeakSet()


def is_startup() -> bool:
    """Return whether the caller is outside any job. A read-only replay has a ``DurableRun``, but no ``current_run``."""
    return current_run.get() is None and current_job_run.get() is None


def register(function: Callable[..., Any], definition: StepDefinition) -> None:
    if definition.is_defined_at_startup:
        _definitions[function] = definition
    else:
        _late.add(function)


def is_step(function: object) -> bool:
    return isfunction(function) and (function in _definitions or function in _late)


def find_definition(function: object) -> StepDefinition | None:
    return _definitions.get(function) if isfunction(function) else None


def find_step(module: str, name: str) -> Callable[..., Any] | None:
    """Return the step that a loaded module defines or, if the step has moved, imports."""
    namespace = getattr(sys.modules.get(module), "__dict__", {})
    members = set(map(id, list(namespace.values())))
    if lazy_imports.find_target(namespace.get(name)):
        members.add(id(Context().run(namespace[name].resolve)))
    steps = [step for step, known in list(_definitions.items()) if known.name == name and id(step) in members]
    return max(steps, key=lambda step: step.__module__ == module, default=None)


def find_undone(undo: Callable[..., Any], name: str) -> StepDefinition | None:
    """Return the step with this name and this undo."""
    return next((one for one in list(_definitions.values()) if one.undo is undo and one.name == name), None)


def require_name(step: Callable[..., Any], caller: str) -> str:
    """Return the name under which another worker finds a step, or raise ``ConfigurationError``."""
    definition = find_definition(step)
    if definition is None or find_step(step.__module__, definition.name) is not step:
        raise ConfigurationError(
            f"{caller} cannot store a call of {getattr(step, '__qualname__', type(step).__name__)}. Pass a "
            "@step function. Another worker must be able to find it, so define it at the top level of a module that "
            "is imported at startup."
        )
    return definition.name


def check_undo(definition: StepDefinition, *, where: str) -> None:
    """Raise ``ConfigurationError`` unless a step's undo can be called with its arguments and its result."""
    undo = definition.undo
    for option in ("undo_unfinished", "no_effect_on"):
        if getattr(definition, option) and (undo is None or definition.atomic):
            raise ConfigurationError(f"{where}: {option} needs undo, and a step that is not atomic.")
    if undo is None:
        return
    if not is_step(undo):
        raise ConfigurationError(f"{where}: undo must be a @step function.")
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
