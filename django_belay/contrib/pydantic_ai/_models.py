"""Record model requests as steps and charge them to the job's budget."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from decimal import ROUND_UP, Decimal
from functools import cache, partial
from typing import Any, TypeAlias, cast

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter, ModelResponse, ModelSettings, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel

from django_belay import client
from django_belay.contract.job import JSON
from django_belay.contract.money import Cost, to_dollars
from django_belay.contract.shared_budget import get_ancestors
from django_belay.engine.context.frames import Frame
from django_belay.engine.telemetry import worker_log
from django_belay.steps import current_async_context, step

Price: TypeAlias = Callable[[ModelResponse], Decimal | int | None]


@dataclass
class ModelSteps(AbstractCapability[Any]):
    """Records the model requests of one agent run."""

    frame: Frame
    price: Price | None

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")  # Some model wrappers bypass those inside them.

    def get_wrapper_model(self, model: Model) -> Model:
        return _RecordedModel(model, self.frame, self.price)


class _RecordedModel(WrapperModel):
    def __init__(self, wrapped: Model, frame: Frame, price: Price | None) -> None:
        super().__init__(wrapped)
        self._frame = frame
        self._price = price

    async def request(self, *args: Any, **kwargs: Any) -> ModelResponse:
        return await self._record(partial(self.wrapped.request, *args, **kwargs))

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        """Record the whole response before streaming it, so that every run of the job sees the same events."""

        async def read() -> ModelResponse:
            async with self.wrapped.request_stream(
                messages, model_settings, model_request_parameters, run_context
            ) as stream:
                async for _ in stream:
                    pass
            return stream.get()

        yield CompletedStreamedResponse(
            await self._record(read), model_request_parameters=model_request_parameters, replay_events=True
        )

    async def _record(self, send: Callable[[], Awaitable[ModelResponse]]) -> ModelResponse:
        with self._frame.entered():
            response = _load(await _request(send, self._price))
        for billed in _billed_responses(response):
            # Look for a price again, so that a job that failed here can be retried once there is one.
            is_priced = billed.usage.cost is not None or _find_price(billed, self._price) is not None
            if not is_priced or billed.usage.unmeasured_requests:
                await _check_budgets(billed, is_priced=is_priced)
        return response


def _load(data: JSON) -> ModelResponse:
    return cast(ModelResponse, ModelMessagesTypeAdapter.validate_python([data])[0])


def _calculate_cost(data: JSON) -> Cost:
    usages = [billed.usage for billed in _billed_responses(_load(data))]
    usd = Decimal(sum(usage.cost or 0 for usage in usages)).quantize(to_dollars(1), ROUND_UP)
    return Cost(usd=usd, tokens=sum(usage.total_tokens for usage in usages))


@step(name="model", cost=_calculate_cost, ignore_args=("send", "price"))
async def _request(send: Callable[[], Awaitable[ModelResponse]], price: Price | None) -> JSON:
    response = await send()
    for billed in _billed_responses(response):
        billed.usage.cost = _find_price(billed, price)
    return ModelMessagesTypeAdapter.dump_python([response], mode="json")[0]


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
    if price is not None and (usd := price(response)) is not None:
        return Decimal(str(usd))
    if response.usage.cost is None:
        with suppress(LookupError, ValueError):
            return response.cost().total_price
    return response.usage.cost


async def _check_budgets(response: ModelResponse, *, is_priced: bool) -> None:
    """Fail the job if a budget that includes it cannot count the response."""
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
    if not is_priced:
        _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    worker_log.warning("%s, so its cost is recorded as $0. Pass a price function to DurableAgent.", problem)
