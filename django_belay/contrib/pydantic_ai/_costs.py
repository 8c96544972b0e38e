"""Price model responses, and stop a job whose budget cannot count them."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import cache
from typing import TypeAlias

from pydantic_ai import ModelResponse

from django_belay import client
from django_belay.contract.money import Cost
from django_belay.engine.telemetry import worker_log
from django_belay.records.shared_budget import get_ancestors
from django_belay.steps import current_async_context

Price: TypeAlias = Callable[[ModelResponse], Decimal | int | None]


def set_prices(response: ModelResponse, price: Price | None) -> None:
    for billed in _billed_responses(response):
        billed.usage.cost = _find_price(billed, price)


def calculate_cost(response: ModelResponse, suspended: ModelResponse | None) -> Cost:
    """Return the cost of a response that continues ``suspended``, whose usage a poll reports again."""
    usages = [billed.usage for billed in _billed_responses(response)]
    usd = Decimal(sum(usage.cost or 0 for usage in usages))
    tokens = sum(usage.total_tokens for usage in usages)
    if suspended and is_same_response(response, suspended):
        usd, tokens = usd - (suspended.usage.cost or 0), tokens - suspended.usage.total_tokens
    return Cost(usd=max(usd, Decimal(0)), tokens=max(tokens, 0))


def is_same_response(first: ModelResponse, second: ModelResponse) -> bool:
    return bool(first.provider_response_id) and first.provider_response_id == second.provider_response_id


async def check_usage(response: ModelResponse, price: Price | None, caps: Mapping[str, str]) -> None:
    for billed in _billed_responses(response):
        if billed.state == "suspended" and not billed.usage.total_tokens:
            continue  # A background response reports its usage when it finishes.
        # Look for a price again, so that a job that failed here can be retried once there is one.
        is_priced = billed.usage.cost is not None or _find_price(billed, price) is not None
        if not is_priced or billed.usage.unmeasured_requests:
            await _check_budgets(billed, caps, is_priced=is_priced)


def _billed_responses(response: ModelResponse) -> list[ModelResponse]:
    """Return a response and any that a ``FallbackModel`` rejected before it."""
    return [response] + [
        ModelResponse(
            [], usage=failed.usage, model_name=failed.model_name, provider_name=failed.provider_name
        )
        for failed in response.failed_attempts or ()
        if failed.usage is not None
    ]


def _find_price(response: ModelResponse, price: Price | None) -> Decimal | None:
    try:
        if price is not None and (usd := price(response)) is not None:
            return Decimal(Cost(usd=str(usd)).usd)  # Cost rejects invalid amounts.
    except Exception:  # The request is paid for, so it must still be recorded.
        worker_log.exception("The price function failed for model %r and was ignored.", response.model_name)
    if response.usage.cost is None:
        with suppress(Exception):
            return response.cost().total_price
    return response.usage.cost


async def _check_budgets(response: ModelResponse, caps: Mapping[str, str], *, is_priced: bool) -> None:
    """Fail the job if a budget that includes it, or one of the ``caps`` by unit, cannot count the response."""
    context, is_measured = current_async_context(), not response.usage.unmeasured_requests
    problem = f"Model {response.model_name!r} {'has no known price' if is_measured else 'reported no usage'}"
    ancestors = [(await client.aget(job_id)).job for job_id in get_ancestors(context.job)]
    for job in (context.job, *ancestors):
        if job.budget_usd_micros is not None and not is_priced:
            await context.fail(
                f"{problem}, so the dollar budget of job {job.id} cannot be enforced. "
                "Pass a price function to DurableAgent."
            )
        if job.budget_tokens is not None and not is_measured:
            await context.fail(f"{problem}, so the token budget of job {job.id} cannot be enforced.")
    if "usd" in caps and not is_priced:
        await context.fail(
            f"{problem}, so cap {caps['usd']!r} cannot be enforced. Pass a price function to DurableAgent."
        )
    if "tokens" in caps and not is_measured:
        await context.fail(f"{problem}, so cap {caps['tokens']!r} cannot be enforced.")
    if not is_priced:
        _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    worker_log.warning("%s, so its cost is recorded as $0. Pass a price function to DurableAgent.", problem)
