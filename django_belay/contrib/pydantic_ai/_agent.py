"""The agent wrapper, which gives each agent run its own place in the step history."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from pydantic_ai.agent import AbstractAgent, WrapperAgent
from pydantic_ai.capabilities import UseThreadExecutor
from pydantic_ai.output import OutputDataT
from pydantic_ai.tools import AgentDepsT

from django_belay._api.options import merge_options
from django_belay._api.rate_options import RateKey
from django_belay.contrib.pydantic_ai._costs import Price
from django_belay.contrib.pydantic_ai._limits import RequestLimits
from django_belay.contrib.pydantic_ai._models import MAX_ATTEMPTS, ModelSteps
from django_belay.contrib.pydantic_ai._threads import JobThreadExecutor, run_blocking
from django_belay.contrib.pydantic_ai._tool_rounds import ToolRound
from django_belay.contrib.pydantic_ai._tools import ToolSteps
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.caller.step_definition import Estimate
from django_belay.exceptions import ConfigurationError
from django_belay.parsing.durations import Duration
from django_belay.registry import JobOptions
from django_belay.steps import current_step, require_job_run, step


class DurableAgent(WrapperAgent[AgentDepsT, OutputDataT]):
    """An agent whose model requests and tool calls are steps of the running job.

    Outside a job, it behaves like the wrapped agent.

    Args:
        wrapped: The agent. Its ``name``, or ``agent`` if it has none, is used in step names.
        price: A function that returns a model response's cost in US dollars, or ``None`` to use the cost
            that the provider reported or that ``genai-prices`` calculates.
        approval_timeout: How long to wait for each approval before denying the tool call. The default is to
            wait indefinitely.
        ignore_args: The arguments of a run that may differ when the job resumes. Otherwise, a different
            ``user_prompt`` or ``deps`` raises ``StepMismatch``.
        emit_text: Whether to emit the model's text as job events while it is being generated.
        max_attempts: The number of attempts of a request that fails with HTTP status 429 or 5xx.
        retry_for: In place of ``max_attempts``, how long such a request is retried after its first failure. This also
            retries connection errors.
        rate: The limits in ``BELAY["RATES"]`` that each model request waits for, as for ``@step``.
        rate_key: As for ``@step``. The arguments are the run's ``user_prompt`` and ``deps``, and the request's
            ``messages``.
        estimate: The expected ``Cost`` of a request, or a callable that computes it from those arguments.
    """

    def __init__(
        self,
        wrapped: AbstractAgent[AgentDepsT, OutputDataT],
        *,
        price: Price | None = None,
        approval_timeout: Duration | None = None,
        ignore_args: Collection[Literal["user_prompt", "deps"]] = (),
        emit_text: bool = False,
        max_attempts: int = MAX_ATTEMPTS,
        retry_for: Duration | None = None,
        rate: str | Sequence[str] | None = None,
        rate_key: RateKey = None,
        estimate: Estimate = None,
    ) -> None:
        given = {"max_attempts": max_attempts, "retry_for": retry_for}
        retries = merge_options(JobOptions(), given, where="DurableAgent", allowed=given)
        if retries.retry_for and max_attempts != MAX_ATTEMPTS:
            raise ConfigurationError(
                "DurableAgent: retry_for replaces max_attempts, so set only one of them."
            )
        super().__init__(wrapped)
        limits = RequestLimits(rate, rate_key, estimate)
        limits.check(wrapped.name or "agent")
        self._model_steps = partial(
            ModelSteps, price=price, retries=retries, emit_text=emit_text, limits=limits
        )
        self._approval_timeout = approval_timeout
        # Read the name now, because Pydantic AI infers a missing one from whichever code runs the agent first.
        as_step = step(name=wrapped.name or "agent", ignore_args=ignore_args)
        self._start, self._astart = as_step(_start), as_step(_astart)

    @asynccontextmanager
    async def _iter(self, user_prompt: Any = None, **options: Any) -> AsyncIterator[Any]:
        if current_job_run.get() is not None:
            self._add_capabilities(options, user_prompt, await self._astart(user_prompt, options.get("deps")))
        async with self.wrapped.iter(user_prompt, **options) as run:
            yield run

    def _run_sync(self, user_prompt: Any = None, **options: Any) -> Any:
        if current_job_run.get() is None:
            return self.wrapped.run_sync(user_prompt, **options)
        self._add_capabilities(options, user_prompt, self._start(user_prompt, options.get("deps")))
        return run_blocking(partial(self.wrapped.run, user_prompt, **options))

    def _run_stream_sync(self, *args: Any, **options: Any) -> Any:
        if current_job_run.get() is not None:
            raise ConfigurationError(
                "run_stream_sync() is not supported in a job. Use run_sync(), or run_stream() in an async job."
            )
        return self.wrapped.run_stream_sync(*args, **options)

    if not TYPE_CHECKING:  # Type checkers keep the inherited overloads. The other run methods call iter().
        iter = _iter
        run_sync = _run_sync
        run_stream_sync = _run_stream_sync

    def _add_capabilities(self, options: dict[str, Any], user_prompt: object, name: str) -> None:
        calls = require_job_run().calls
        outer = calls.sequence
        sequence = CallSequence(outer=outer, path=name, parents=outer.parents, step=outer.step)
        options["capabilities"] = [
            *(options.get("capabilities") or ()),
            self._model_steps(sequence, arguments={"user_prompt": user_prompt, "deps": options.get("deps")}),
            ToolSteps(self._approval_timeout, ToolRound(calls.history, sequence)),
            UseThreadExecutor(JobThreadExecutor()),
        ]


def _start(user_prompt: object, deps: object) -> str:
    """Return the name of an agent run. As a step, this numbers the run and checks its arguments."""
    return current_step().name


async def _astart(user_prompt: object, deps: object) -> str:
    return _start(user_prompt, deps)
