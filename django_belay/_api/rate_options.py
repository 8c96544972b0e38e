"""The ``rate``, ``rate_key`` and ``estimate`` options of ``@step``."""

from collections.abc import Callable, Mapping
from inspect import Parameter, Signature
from typing import Any, TypeAlias

from django_belay.contract.money import Cost
from django_belay.engine.caller.step_definition import Estimate, StepDefinition
from django_belay.engine.options import Quotas
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.signatures import read_signature
from django_belay.parsing import suggest

RateKey: TypeAlias = str | Callable[..., object] | None


def check_options(
    rate: object, key: RateKey, estimate: Estimate, signature: Signature, *, where: str
) -> tuple[str, ...]:
    """Return the names in ``rate``. Raise ``ConfigurationError`` if the options are invalid, whatever the settings are."""
    if rate is None and key is None and estimate is None:
        return ()
    names = tuple(rate) if isinstance(rate, list | tuple) else (rate,)
    if not (names and all(isinstance(name, str) for name in names)) or len(set(names)) < len(names):
        raise ConfigurationError(
            f'{where}: rate must name a limit in BELAY["RATES"], or list different ones, got {rate!r:.60}.'
        )
    if isinstance(key, str) and key not in signature.parameters:
        raise ConfigurationError(f"{where}: rate_key names the unknown parameter {key!r}.")
    if not (isinstance(key, str | None) or callable(key)):
        raise ConfigurationError(
            f"{where}: rate_key must be a parameter's name or a callable, got {key!r:.60}."
        )
    if not (isinstance(estimate, Cost | None) or callable(estimate)):
        raise ConfigurationError(f"{where}: estimate must be a Cost or a callable, got {estimate!r:.60}.")
    for option, function in ("rate_key", key), ("estimate", estimate):
        try:
            if callable(function):
                read_signature(function).bind(**select_arguments(function, signature.parameters))
        except (TypeError, ValueError) as error:
            raise ConfigurationError(
                f"{where}: {option} must accept the step's arguments by name: {error}."
            ) from None
    return names


def get_step_quotas(step: StepDefinition, rates: Mapping[str, Quotas]) -> dict[str, Quotas]:
    """Return a step's entries in ``RATES``. Raise ``ConfigurationError`` if one is missing or does not match."""
    for name in step.rate:
        subject = f"Step {step.name!r} has rate={name!r}"
        if name not in rates:
            match = suggest(name, rates)
            hint = (
                f"Did you mean {match!r}?" if match else 'Declare and name it there, as in {"crm": "10/s"}.'
            )
            raise ConfigurationError(f'{subject}, which is not in BELAY["RATES"]. {hint}')
        if rates[name][0].per_key and step.rate_key is None:
            raise ConfigurationError(f"{subject}, which is per key. Set rate_key on the step.")
    if step.rate_key is not None and not any(rates[name][0].per_key for name in step.rate):
        raise ConfigurationError(f'{subject}, which is not per key. Add "per_key": True, or remove rate_key.')
    return {name: rates[name] for name in step.rate}


def select_arguments(function: Callable[..., object], values: Mapping[str, Any]) -> Mapping[str, Any]:
    parameters = read_signature(function).parameters
    if any(one.kind is Parameter.VAR_KEYWORD for one in parameters.values()):
        return values
    return {name: value for name, value in values.items() if name in parameters}
