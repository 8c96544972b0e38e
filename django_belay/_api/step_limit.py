"""Find the limits that apply to a call of a step, and its estimate."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from django_belay._api.caps import KEY_TYPES, format_key
from django_belay._api.rate_options import get_step_quotas, select_arguments
from django_belay._compat.sensitive_variables import is_marked
from django_belay.conf.tenants import get_public_schema
from django_belay.contract.job import Job
from django_belay.contract.money import Cost
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.limits.units import Demand
from django_belay.exceptions import ConfigurationError
from django_belay.records.quotas import LimitKey
from django_belay.records.step_limits import StepLimit
from django_belay.utils.masking import MASK, is_secret_name


def get_demand(step: StepDefinition, job_run: DurableRun, arguments: Mapping[str, Any]) -> Demand:
    services, job = job_run.services, job_run.run.job
    entries, keys = get_step_quotas(step, services.options.rates), {}
    text, is_secret = ("", False) if step.rate_key is None else _get_key(step, arguments, job)
    for name, quotas in entries.items():
        schema = services.hooks.get_schema() if quotas[0].is_cap else None
        tenant = schema if schema and schema != get_public_schema() else ""
        key = LimitKey(name, text, tenant) if quotas[0].per_key else LimitKey(name)
        # Only the usage of a cap needs the key itself. Otherwise it is stored just to be shown.
        is_hidden = is_secret and not quotas[0].is_cap
        keys[StepLimit.from_rates(name, quotas, key.key_hash)] = LimitKey(name, MASK) if is_hidden else key
    return Demand(keys, partial(_get_estimate, step, arguments), callable(step.cost))


def _get_key(step: StepDefinition, arguments: Mapping[str, Any], job: Job) -> tuple[str, bool]:
    """Return the text of a call's key, and whether it may be a secret."""
    key, values = step.rate_key, _add_defaults(step, arguments)
    used = select_arguments(key, values) if callable(key) else {str(key): values.get(str(key))}
    value = key(**used) if callable(key) else used[str(key)]
    if (text := format_key(value)) is None:
        raise ConfigurationError(
            f"The rate_key of step {step.name!r} must give {KEY_TYPES}, got {type(value).__name__}."
        )
    # Any string can be a credential, such as a webhook's URL, unless the job's input or meta shows it.
    fields = [*job.meta.items(), *(job.input.items() if isinstance(job.input, dict) else ())]
    shown = [field for name, field in fields if not is_secret_name(name)]
    is_unknown = isinstance(value, str) and value not in shown
    return text, is_unknown or any(is_secret_name(name) or is_marked(step.function, name) for name in used)


def _get_estimate(step: StepDefinition, arguments: Mapping[str, Any]) -> Cost:
    """Return a call's estimate. A fixed cost stands in for any unit that it omits."""
    fixed = step.cost if isinstance(step.cost, Cost) else Cost()
    if step.estimate is None:
        return fixed
    estimate: object = step.estimate
    if callable(estimate):
        estimate = estimate(**select_arguments(estimate, _add_defaults(step, arguments)))
    if not isinstance(estimate, Cost):
        raise ConfigurationError(
            f"The estimate of step {step.name!r} must return a Cost, got {type(estimate).__name__}."
        )
    return Cost(usd=estimate.usd or fixed.usd, tokens=estimate.tokens or fixed.tokens)


def _add_defaults(step: StepDefinition, arguments: Mapping[str, Any]) -> dict[str, Any]:
    parameters = step.signature.parameters.items()
    return {name: one.default for name, one in parameters if one.default is not one.empty} | dict(arguments)
