"""Record model requests as steps, and wait when the provider is busy or still working."""

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, cast

from pydantic_ai import ModelMessage, ModelMessagesTypeAdapter, ModelResponse, ModelSettings, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelConnectionError,
    ModelHTTPError,
    ModelQuotaExceededError,
    RetryModelRequest,
)
from pydantic_ai.messages import ModelRequestAttempt
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel

from django_belay.contract.job import JSON
from django_belay.contrib.pydantic_ai import _costs
from django_belay.contrib.pydantic_ai._limits import RequestLimits
from django_belay.contrib.pydantic_ai._text import TextEvents
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.waits.timers import Timer
from django_belay.engine.durable.waits.waiting import wait_for_async
from django_belay.engine.endings.periods import Period
from django_belay.exceptions import Cancel
from django_belay.registry import JobOptions
from django_belay.steps import require_job_run, step

MAX_ATTEMPTS = 10
MAX_RETRY_DELAY_S = 24 * 3600
MAX_POLL_DELAY_S = 60

# The key, in a suspended response or the attributes of an exception, for the time of the next request.
# It is recorded with them, so a replay waits only if the first run did.
_NEXT_AT = "_belay_next_at"
# The key, in the attributes of an exception, for the time at which its request first failed.
_FAILING_SINCE = "_belay_failing_since"


@dataclass
class ModelSteps(AbstractCapability[Any]):
    """Records the model requests of one agent run."""

    sequence: CallSequence
    price: _costs.Price | None
    retries: JobOptions
    emit_text: bool
    limits: RequestLimits
    arguments: dict[str, Any]
    turn: int = 0
    failures: int = 0
    failing_since: str | None = None

    def get_ordering(self) -> CapabilityOrdering:
        # Some model wrappers bypass those inside them, and fallbacks must get an error before the job waits.
        return CapabilityOrdering(position="outermost")

    def get_wrapper_model(self, model: Model) -> Model:
        return _RecordedModel(model, self)

    async def before_model_request(self, ctx: RunContext[Any], request_context: Any) -> Any:
        self.turn, self.failures, self.failing_since = ctx.run_step, 0, None
        return request_context

    async def on_model_request_error(self, ctx: RunContext[Any], *, error: Exception, **_: Any) -> Any:
        # If ModelFallback has given up, a retry goes to its last model.
        last = error.exceptions[-1] if isinstance(error, ExceptionGroup) else None
        next_at = getattr(error, _NEXT_AT, None) or getattr(last, _NEXT_AT, None)
        if next_at is None:
            raise error
        await self.wait_until(next_at)
        raise RetryModelRequest

    async def wait_until(self, timestamp: str) -> None:
        """Free the job's slot as a step's backoff does. Unlike a sleep, that is allowed under a timeout."""
        job_run, until = require_job_run(), datetime.fromisoformat(timestamp)
        if until > job_run.services.clock.now():
            with self.sequence.entered():
                await wait_for_async(job_run, partial(Timer, job_run, until))

    def find_retry_delay(self, error: Exception) -> float | None:
        """Return the seconds to wait after a failed request, or ``None`` if it should not be repeated."""
        if isinstance(error, ExceptionGroup):  # Every model of a FallbackModel failed.
            delays = map(self.find_retry_delay, error.exceptions)
            return min((delay for delay in delays if delay is not None), default=None)
        retry_for = self.retries.retry_for
        if not (_is_busy(error) or (retry_for and isinstance(error, ModelConnectionError))):
            return None
        requested: float | None = getattr(error, "retry_after", None)
        backoff = 2 ** min(self.failures, 8) * random.uniform(1, 1.25)  # noqa: S311 - not used for security
        delay = backoff if requested is None else min(requested, MAX_RETRY_DELAY_S)
        if not retry_for:
            return delay if self.failures + 1 < (self.retries.max_attempts or MAX_ATTEMPTS) else None
        since = datetime.fromisoformat(self.failing_since) if self.failing_since else None
        period = Period.measure(retry_for, since, require_job_run().services.clock.now())
        if not period.has_room(timedelta(seconds=delay) if requested else None):
            return None
        return period.fit(timedelta(seconds=delay)).total_seconds()


def _is_busy(error: Exception) -> bool:
    return (
        isinstance(error, ModelHTTPError)
        and (error.status_code == 429 or error.status_code >= 500)
        and not isinstance(error, ModelQuotaExceededError)
        and error.provider_retry_hint is not False
    )


class _RecordedModel(WrapperModel):
    """Serves one request, and the further requests that continue its response while that is suspended."""

    def __init__(self, wrapped: Model, steps: ModelSteps) -> None:
        super().__init__(wrapped)
        self._steps = steps
        self._text = TextEvents(f"{steps.sequence.path}/{steps.turn}") if steps.emit_text else None
        self._polls = 0
        self._next_at: str | None = None
        self._may_resume = False

    async def request(self, messages: list[ModelMessage], *args: Any, **kwargs: Any) -> ModelResponse:
        return await self._record(messages, partial(self._send, messages, *args, **kwargs))

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        """Record the whole response before streaming it, so that every run of the job sees the same events."""
        send = partial(
            self._send, messages, model_settings, model_request_parameters, run_context, stream=True
        )
        response = await self._record(messages, send)
        yield CompletedStreamedResponse(
            response, model_request_parameters=model_request_parameters, replay_events=True
        )

    def continuation_delay(self, response: ModelResponse) -> float | None:
        return None if self.wrapped.continuation_delay(response) is None else 0  # _record() waits instead.

    async def cancel_suspended_response(self, response: ModelResponse) -> None:
        if not self._may_resume:
            await self.wrapped.cancel_suspended_response(response)

    async def _record(
        self, messages: list[ModelMessage], send: Callable[[], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        steps, suspended = self._steps, _find_suspended(messages)

        limits = steps.limits.bind({**steps.arguments, "messages": messages})

        @step(
            name="model",
            max_attempts=1,
            cost=lambda data: _costs.calculate_cost(_load(data), suspended),
            **limits,
        )
        async def request() -> JSON:
            try:
                response = await send()
            except Exception as error:
                vars(error)[_NEXT_AT] = _timestamp_after(steps.find_retry_delay(error))
                if steps.retries.retry_for:
                    vars(error)[_FAILING_SINCE] = steps.failing_since or _timestamp_after(0)
                raise
            _costs.set_prices(response, steps.price)
            [data] = ModelMessagesTypeAdapter.dump_python([response], mode="json")
            if response.state == "suspended" and (delay := self.wrapped.continuation_delay(response)):
                longer = min(delay * 1.25 ** min(self._polls, 100), MAX_POLL_DELAY_S)
                data[_NEXT_AT] = _timestamp_after(max(delay, longer))
            return data

        while True:
            try:
                if self._next_at:
                    await steps.wait_until(self._next_at)
                with steps.sequence.entered():
                    data = await request()
                break
            except BaseException as error:
                steps.failures += 1
                steps.failing_since = getattr(error, _FAILING_SINCE, None)
                if isinstance(error, FallbackExceptionGroup):  # A recorded one has only placeholders.
                    error.attempts = [
                        item for item in error.attempts if isinstance(item, ModelRequestAttempt)
                    ]
                self._next_at = getattr(error, _NEXT_AT, None)
                # Retry a continuation here, because RetryModelRequest would pay for a new response.
                if not (suspended and self._next_at):
                    self._may_resume = not isinstance(error, Cancel)
                    raise
        steps.failures, steps.failing_since, self._next_at = 0, None, data.get(_NEXT_AT)
        self._polls += 1
        await _costs.check_usage(response := _load(data), steps.price, steps.limits.find_caps())
        return response

    async def _send(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
        *,
        stream: bool = False,
    ) -> ModelResponse:
        args, text = (messages, model_settings, model_request_parameters), self._text
        get_text = partial(_join_text, _find_suspended(messages))
        # A background response must be recorded as soon as it starts, so it is polled rather than streamed.
        models = [self.wrapped, *getattr(self.wrapped, "models", ())]
        layers = [model_settings, *(model.settings for model in models)]
        if not (stream or text) or any(layer.get("openai_background") for layer in layers if layer):
            response = await self.wrapped.request(*args)
        else:
            async with (
                self.wrapped.request_stream(*args, run_context) as events,
                text.following(lambda: get_text(events.get())) if text else nullcontext(),
            ):
                async for _ in events:
                    pass
            response = events.get()
        if text and (response.text or response.state != "suspended"):
            await text.update(get_text(response))
        return response


def _find_suspended(messages: list[ModelMessage]) -> ModelResponse | None:
    last = messages[-1] if messages else None
    return last if isinstance(last, ModelResponse) and last.state == "suspended" else None


def _join_text(suspended: ModelResponse | None, response: ModelResponse) -> str:
    """Return the text so far. A poll repeats the text of ``suspended``, and other continuations add to it."""
    before = None if suspended is None or _costs.is_same_response(response, suspended) else suspended.text
    return (before or "") + (response.text or "")


def _timestamp_after(seconds: float | None) -> str | None:
    now = require_job_run().services.clock.now()
    return None if seconds is None else (now + timedelta(seconds=seconds)).isoformat()


def _load(data: JSON) -> ModelResponse:
    return cast(ModelResponse, ModelMessagesTypeAdapter.validate_python([data])[0])
