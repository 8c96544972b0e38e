"""Find the context of the job that the calling code runs in."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from django_belay.engine.context.async_context import AsyncJobContext, call_sync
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
        self.started = time.monotonic()
        self.has_returned = False
        self._async_context = async_context

    @property
    def async_context(self) -> AsyncJobContext:
        """The context for async code, which a synchronous job can run with ``async_to_sync()``."""
        if self._async_context is None:
            self._async_context = AsyncJobContext(self.context, call_sync)
        return self._async_context

    def call(self, function: Callable[[], Any]) -> Any:
        calls, token = self.context._calls, current_job.set(self)
        try:
            with calls:
                value = function()
        finally:
            self.has_returned = True
            current_job.reset(token)
        calls.record_caught()
        return value

    async def call_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        track_tasks(asyncio.get_running_loop())
        calls, token = self.context._calls, current_job.set(self)
        try:
            with calls:
                value = await function()
        except (Exception, BudgetStop):
            self.has_returned, calls.root.owner = True, None
            if calls.uses_step_functions:  # Record the work in progress, so that a retry does not repeat it.
                await self.async_context._suspension.wait_for_steps()
            raise
        finally:
            self.has_returned, calls.root.owner = True, None
            current_job.reset(token)
        if calls.caught:
            await self.async_context._call(calls.record_caught)
        return value


current_job: ContextVar[CurrentJob | None] = ContextVar("belay_job", default=None)
