"""Store and withdraw the compensations of ``@step(undo=...)``. ``records.compensations`` says when they apply."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from inspect import ismethod
from itertools import takewhile
from typing import Any

from django_belay.contract.job import Step
from django_belay.engine.caller import known_steps
from django_belay.engine.caller.step_definition import RESULT, StepDefinition
from django_belay.engine.durable.compensations import compensations, stored_arguments
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_defaults, read_signature
from django_belay.records.call_keys import KEY_FIELD, KeyRecord, read_key_record
from django_belay.records.compensations import (
    SAME_KEY,
    Unfinished,
    get_call,
    has_other_arguments,
    iter_versions,
    name_undo,
)
from django_belay.records.reserved import CLEANUP, RETRY
from django_belay.records.stable_sets import StableSet
from django_belay.records.step_history import Header, read_value

_MAX_DEPTH = 6


def declare(
    job_run: DurableRun,
    definition: StepDefinition,
    header: Header,
    arguments: Mapping[str, Any],
    key_record: KeyRecord,
) -> Step | None:
    """Store the undo of a call that is about to run, unless an earlier attempt has. This blocks.

    Return the declaration if it covers only this attempt, because no earlier one may have had an effect.
    """
    undo, steps = definition.undo, job_run.steps
    if undo is None or job_run.run.job.kind.startswith(CLEANUP):  # Nothing undoes a cleanup.
        return None
    if not definition.is_defined_at_startup:
        raise ConfigurationError(
            f"Step {definition.name!r} has an undo, but was defined while a job was running, so another worker may "
            f"not find it. Define it at the top level of {definition.function.__module__}, and import that module at "
            "startup, for example in a jobs module."
        )
    name = known_steps.require_name(undo, f"Step {definition.name!r}")
    parameters = read_signature(undo).parameters
    values = {**read_defaults(definition.function), **arguments}
    wanted = {key: value for key, value in values.items() if key in parameters}
    input, data = stored_arguments.encode(job_run.services, undo, (), wanted, path=name, omit=[RESULT])
    call = name_undo(header.call, name)
    place = {"module": undo.__module__, **compensations.record_schema(job_run)}
    # A step that is declared must start, and a cancellation must not come between a later step and a withdrawal.
    steps.defers_cancel = True
    with job_run.run.engine():
        while True:
            earlier = _find_latest(job_run, call)
            is_first = earlier is None or _had_no_effect(earlier, definition)
            is_equal = bool(
                earlier
                and compensations.decrypt(job_run, read_value(earlier)["arguments"]) == input
                and compensations.is_in_schema(job_run, earlier)
            )
            has_moved = earlier is not None and not place.items() <= read_value(earlier).items()
            if is_equal and not (is_first or has_moved or definition.no_effect_on):
                return None
            value: dict[str, Any] = {
                **place,
                "step": name,
                "arguments": compensations.encrypt(job_run, input, data),
                **compensations.record_zones(job_run, wanted),
                "undoes": definition.name,
                "unfinished": _get_policy(definition).value,
                KEY_FIELD: list(key_record),
            }
            if earlier and (is_first or (is_equal and not has_other_arguments(earlier))):
                value[SAME_KEY] = True
            version = compensations.name_version(job_run, call)
            compensations.write(job_run, version, value, header.parents)
            # An attempt that has lost its lease may have taken this version, to say that it had no effect.
            declaration = steps.history.steps[version]
            if read_key_record(declaration) == key_record:
                job_run.calls.keys.note_stored(key_record)
            if not _had_no_effect(declaration, definition):
                return declaration if is_first else None


def note_error(
    job_run: DurableRun, definition: StepDefinition, header: Header, declaration: Step, error: Exception
) -> None:
    """If an error is in ``no_effect_on``, mark its attempt's declaration as having no effect. This blocks."""
    if not _is_only(error, definition.no_effect_on):
        return
    inner = job_run.steps.history.nested_in(header.call)
    if any(name.startswith(RETRY) and not name.startswith(f"{RETRY}{header.call}:") for name in inner):
        return  # The error may come from the last attempt of an inner step, and says nothing of the others.
    note_no_effect(job_run, header, declaration)


def note_no_effect(job_run: DurableRun, header: Header, declaration: Step) -> None:
    """Mark the declaration of a call's only attempt as having had no effect. This blocks."""
    with job_run.run.engine():
        version = compensations.name_version(job_run, get_call(declaration.name))
        value = {**read_value(declaration), "unfinished": Unfinished.IGNORE.value}
        compensations.write(job_run, version, value, header.parents)


def _is_only(error: Exception, classes: tuple[type[Exception], ...]) -> bool:
    members = error.exceptions if isinstance(error, ExceptionGroup) else ()
    return isinstance(error, classes) or (bool(members) and all(_is_only(one, classes) for one in members))


def _had_no_effect(declaration: Step, definition: StepDefinition) -> bool:
    """Return whether a declaration is marked as having no effect. An atomic step's is stored that way at once."""
    return read_value(declaration).get("unfinished") == Unfinished.IGNORE and not definition.atomic


def _get_policy(definition: StepDefinition) -> Unfinished:
    if definition.atomic:
        return Unfinished.IGNORE
    return Unfinished.UNDO if definition.undo_unfinished else Unfinished.REPORT


def note_call(
    job_run: DurableRun, definition: StepDefinition, header: Header, arguments: Mapping[str, Any]
) -> None:
    """Keep a call that the run makes or replays, so that ``withdraw()`` can find it."""
    calls = job_run.calls.arguments.undoable.setdefault((definition.function, header.parents), {})
    values = _select_compared(definition, arguments)
    calls[header.call] = _copy_containers(values), values


def _select_compared(definition: StepDefinition, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Add the defaults, and omit the arguments in ``ignore_args`` unless the undo receives them."""
    assert definition.undo is not None
    ignored = definition.ignored - read_signature(definition.undo).parameters.keys()
    values = {**read_defaults(definition.function), **arguments}
    return {name: value for name, value in values.items() if name not in ignored}


def _copy_containers(value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Copy plain data, which a loop may reuse for its next call. Other objects keep their identity."""
    if depth and type(value) is dict:
        return {key: _copy_containers(item, depth - 1) for key, item in value.items()}
    if depth and type(value) in (list, tuple, set, StableSet):
        return type(value)(_copy_containers(item, depth - 1) for item in value)
    return value


def withdraw(
    job_run: DurableRun, step: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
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
    arguments = _select_compared(definition, arguments)
    undo = known_steps.require_name(definition.undo, f"Step {definition.name!r}")
    with job_run.calls.durable(), job_run.run.engine():
        made = list(_list_calls(job_run, definition))
        calls = [call for call, (before, _) in made if _are_equal(before, arguments)]
        # The step or the job may have changed an argument since.
        calls = calls or [call for call, (_, now) in made if _are_equal(now, arguments)]
        if not calls:
            raise ConfigurationError(
                f"ctx.withdraw_undo() found no earlier call of {definition.name!r} with these arguments. "
                "If another step made the call, withdraw the undo in that step."
            )
        # A call has no declaration if the step had no undo when it ran.
        declarations = list(filter(None, (_find_latest(job_run, name_undo(call, undo)) for call in calls)))
        # Equal arguments name other rows in another schema.
        here = [one for one in declarations if compensations.is_in_schema(job_run, one)]
        for declaration in here or declarations:
            compensations.withdraw(job_run, declaration.name)


def _list_calls(job_run: DurableRun, definition: StepDefinition) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Yield the calls of the job's function and of the steps around the caller. A replay would skip any other."""
    parents, undoable = job_run.calls.sequence.parents, job_run.calls.arguments.undoable
    for depth in range(len(parents) + 1):
        yield from list(undoable.get((definition.function, parents[:depth]), {}).items())


def _are_equal(first: dict[str, Any], second: dict[str, Any]) -> bool:
    try:
        return first == second
    except ValueError:  # Two different arrays have no truth value.
        return False


def _find_latest(job_run: DurableRun, call: str) -> Step | None:
    versions = list(takewhile(bool, map(job_run.steps.find, iter_versions(call))))
    return versions[-1] if versions else None
