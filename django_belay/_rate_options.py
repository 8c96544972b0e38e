"""The ``rate`` and ``rate_key`` options of ``@step``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from inspect import Parameter, Signature
from typing import Any, TypeAlias
from uuid import UUID

from django.db.models import Model

from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.options import Quotas
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature
from django_belay.parsing import suggest
from django_belay.records.slices import hash_key
from django_belay.records.step_limits import StepLimit

RateKey: TypeAlias = str | Callable[..., object] | None


def check_options(rate: object, key: RateKey, signature: Signature, *, where: str) -> None:
    """Raise ``ConfigurationError`` if the options are invalid, whatever the settings are."""
    if rate is None and key is None:
        return
    if not isinstance(rate, str):
        raise ConfigurationError(f'{where}: rate must name a limit in BELAY["RATES"], got {rate!r:.60}.')
    if isinstance(key, str) and key not in signature.parameters:
        raise ConfigurationError(f"{where}: rate_key names the unknown parameter {key!r}.")
    if callable(key):
        try:
            read_signature(key).bind(**_select_arguments(key, signature.parameters))
        except (TypeError, ValueError) as error:
            raise ConfigurationError(
                f"{where}: rate_key must accept the step's arguments by name: {error}."
            ) from None
    elif not isinstance(key, str | None):
        raise ConfigurationError(
            f"{where}: rate_key must be a parameter's name or a callable, got {key!r:.60}."
        )


def get_step_quotas(step: StepDefinition, rates: Mapping[str, Quotas]) -> Quotas:
    """Return a step's entry in ``RATES``. Raise ``ConfigurationError`` if it is missing or does not match."""
    assert step.rate is not None
    quotas, subject = rates.get(step.rate), f"Step {step.name!r} has rate={step.rate!r}"
    if quotas is None:
        match = suggest(step.rate, rates)
        hint = f"Did you mean {match!r}?" if match else 'Declare and name it there, as in {"crm": "10/s"}.'
        raise ConfigurationError(f'{subject}, which is not in BELAY["RATES"]. {hint}')
    if quotas[0].per_key and step.rate_key is None:
        raise ConfigurationError(f"{subject}, which is per key. Set rate_key on the step.")
    if not quotas[0].per_key and step.rate_key is not None:
        raise ConfigurationError(f'{subject}, which is not per key. Add "per_key": True, or remove rate_key.')
    return quotas


def get_limit(
    step: StepDefinition, rates: Mapping[str, Quotas], signature: Signature, arguments: Mapping[str, Any]
) -> StepLimit:
    """Return the limit that applies to a call."""
    assert step.rate is not None
    quotas = get_step_quotas(step, rates)
    key = _get_key(step, signature, arguments) if quotas[0].per_key else ""
    return StepLimit.from_rates(step.rate, quotas, hash_key(key))


def _get_key(step: StepDefinition, signature: Signature, arguments: Mapping[str, Any]) -> str:
    defaults = {
        name: one.default for name, one in signature.parameters.items() if one.default is not one.empty
    }
    values, key = {**defaults, **arguments}, step.rate_key
    value = key(**_select_arguments(key, values)) if callable(key) else values.get(str(key))
    if isinstance(value, Model):
        value = value.pk
    if isinstance(value, Enum):
        value = value.value
    if not isinstance(value, str | int | UUID):
        raise ConfigurationError(
            f"The rate_key of step {step.name!r} must give a string, an integer, a UUID or a saved model "
            f"instance, got {type(value).__name__}."
        )
    return str(value)


def _select_arguments(function: Callable[..., object], values: Mapping[str, Any]) -> Mapping[str, Any]:
    parameters = read_signature(function).parameters
    if any(one.kind is Parameter.VAR_KEYWORD for one in parameters.values()):
        return values
    return {name: value for name, value in values.items() if name in parameters}
