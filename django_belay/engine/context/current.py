"""Find the context of the job that the calling code runs in."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from time import monotonic
from typing import Any

from django_belay.engine.context.async_context import AsyncJobContext, call_sync
from django_belay.engine.context.frames import current_frame, get_caller
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.context.tasks import track_tasks
from django_belay.exceptions import BudgetStop


class CurrentJob:
    """A running job function.

    Attributes:
        has_returned: Whether the function has returned or raised. Tasks that it started may still be running.
    """

    def __init__(self, context: JobContext, async_context: AsyncJobContext | None = None) -> None:
        self.context = context
        self.started = context._started = monotonic()
        self.has_returned = False
        self._async_context = async_context

    @property
    def async_context(self) -> AsyncJobContext:
        """The context for async code, which a synchronous job can run with ``async_to_sync()``."""
        if self._async_context is None:
            self._async_context = AsyncJobContext(self.context, call_sync)
        return self._async_context

    def __enter__(self) -> None:
        root = self.context._root
        root.owner = get_caller()
        self._job_token, self._frame_token = current_job.set(self), current_frame.set(root)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.has_returned = True
        current_frame.reset(self._frame_token)
        current_job.reset(self._job_token)
        if self.context._has_calls:
            self.context._calls.finish(error)

    def call(self, function: Callable[[], Any]) -> Any:
        with self:
            value = function()
        if self.context._has_calls:
            self.context._calls.record_caught()
        return value

    async def call_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        track_tasks(asyncio.get_running_loop())
        context = self.context
        try:
            with self:
                value = await function()
        except (Exception, BudgetStop):
            context._root.owner = None
            if context._calls.uses_step_functions:  # Record the work in progress, so that a retry skips it.
                await self.async_context._suspension.wait_for_steps()
            raise
        finally:
            context._root.owner = None
        if context._has_calls and context._calls.caught:
            await self.async_context._call(context._calls.record_caught)
        return value


current_job: ContextVar[CurrentJob | None] = ContextVar("belay_job", default=None)
