"""Find the limits that apply to a call of a step, and its estimate."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from django_belay._api.caps import KEY_TYPES, format_key
from django_belay._api.rate_options import get_step_quotas, select_arguments
from django_belay._compat.sensitive_variables import is_marked
from django_belay.contract.money import Cost
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.durable.limits.units import Demand
from django_belay.engine.services import Services
from django_belay.exceptions import ConfigurationError
from django_belay.records.quotas import LimitKey
from django_belay.records.step_limits import StepLimit
from django_belay.utils.masking import MASK, is_secret_name


def get_demand(step: StepDefinition, services: Services, arguments: Mapping[str, Any]) -> Demand:
    entries, keys = get_step_quotas(step, services.options.rates), {}
    value = "" if step.rate_key is None else _get_key(step, arguments)
    for name, quotas in entries.items():
        schema = services.hooks.get_schema() if quotas[0].is_cap else None
        key = LimitKey(name, value, schema or "") if quotas[0].per_key else LimitKey(name)
        # Only the usage of a cap needs the key itself. Otherwise it is stored just to be shown.
        is_hidden = quotas[0].per_key and not quotas[0].is_cap and _is_secret(step)
        keys[StepLimit.from_rates(name, quotas, key.key_hash)] = LimitKey(name, MASK) if is_hidden else key
    return Demand(keys, partial(_get_estimate, step, arguments))


def _is_secret(step: StepDefinition) -> bool:
    key = step.rate_key
    return isinstance(key, str) and (is_secret_name(key) or is_marked(step.function, key))


def _get_key(step: StepDefinition, arguments: Mapping[str, Any]) -> str:
    key = step.rate_key
    value = _call(key, step, arguments) if callable(key) else _add_defaults(step, arguments).get(str(key))
    if (text := format_key(value)) is None:
        raise ConfigurationError(
            f"The rate_key of step {step.name!r} must give {KEY_TYPES}, got {type(value).__name__}."
        )
    return text


def _get_estimate(step: StepDefinition, arguments: Mapping[str, Any]) -> Cost:
    if step.estimate is None:
        return step.cost if isinstance(step.cost, Cost) else Cost()
    estimate = _call(step.estimate, step, arguments) if callable(step.estimate) else step.estimate
    if not isinstance(estimate, Cost):
        raise ConfigurationError(
            f"The estimate of step {step.name!r} must return a Cost, got {type(estimate).__name__}."
        )
    return estimate


def _call(function: Callable[..., object], step: StepDefinition, arguments: Mapping[str, Any]) -> object:
    return function(**select_arguments(function, _add_defaults(step, arguments)))


def _add_defaults(step: StepDefinition, arguments: Mapping[str, Any]) -> dict[str, Any]:
    parameters = step.signature.parameters.items()
    return {name: one.default for name, one in parameters if one.default is not one.empty} | dict(arguments)
