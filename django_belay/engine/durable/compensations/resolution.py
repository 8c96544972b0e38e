"""Turn a stored compensation into a call. The cleanup job makes the call, and the release check only prepares it."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.encryption import decrypt_if_needed
from django_belay.contract.job import JSON, Step
from django_belay.contract.json_value import JsonError
from django_belay.engine.caller import known_steps
from django_belay.engine.caller.step_definition import RESULT
from django_belay.engine.durable.compensations import stored_arguments
from django_belay.engine.services import Services
from django_belay.exceptions import InvalidInput
from django_belay.inputs.signatures import read_signature
from django_belay.inputs.zones import restore_zones
from django_belay.records.compensations import find_undone_step, get_declared_schema
from django_belay.records.encrypted_data import decrypt_step
from django_belay.records.step_history import read_value
from django_belay.records.value_types import decode_result


class Call(NamedTuple):
    step: Callable[..., Any]
    arguments: dict[str, Any]


class Mismatch(NamedTuple):
    """Why the code cannot run a compensation. Unlike ``error``, ``difference`` contains none of the job's data."""

    error: Exception
    difference: str


def resolve(services: Services, declaration: Step, recorded: Mapping[str, Step]) -> Call | Mismatch:
    """Find a compensation's step and decode its arguments. ``recorded`` has the results that undos receive."""
    call = read_value(declaration)
    step = known_steps.find_step(call["module"], call["step"])
    if step is None:
        return _missing(f"The compensation {call['step']!r} is no longer a step of {call['module']}.")
    try:
        with services.hooks.enter_schema(get_declared_schema(declaration)):  # Decoding loads rows.
            if undone := find_undone_step(declaration.name):
                return _resolve_undo(services, step, call, recorded.get(undone))
            input = decrypt_if_needed(call["input"], services.options.encryption_keys)
            return Call(step, _add_zones(services, call, stored_arguments.decode(services, step, input)))
    except (InvalidInput, JsonError) as error:
        return Mismatch(error, f"The compensation {call['step']!r} no longer accepts its stored arguments.")


def _resolve_undo(
    services: Services, undo: Callable[..., Any], call: Mapping[str, JSON], result: Step | None
) -> Call | Mismatch:
    input = decrypt_if_needed(call["arguments"], services.options.encryption_keys)
    arguments = _add_zones(services, call, stored_arguments.decode(services, undo, input, omit=[RESULT]))
    if RESULT in read_signature(undo).parameters:
        definition = known_steps.find_undone(undo, call["undoes"])
        if definition is None:
            return _missing(
                f"The compensation {call['step']!r} is no longer the undo of a step {call['undoes']!r}."
            )
        data = decrypt_step(result.name, result.value, services.options.encryption_keys) if result else None
        arguments[RESULT] = result and decode_result(envelope.decode(data), definition.codec)
    return Call(undo, arguments)


def _add_zones(services: Services, call: Mapping[str, JSON], arguments: dict[str, Any]) -> dict[str, Any]:
    zones = decrypt_if_needed(call.get("zones"), services.options.encryption_keys)
    return restore_zones(arguments, zones) if zones else arguments


def _missing(difference: str) -> Mismatch:
    return Mismatch(LookupError(difference), difference)
