"""The run of an ``async def`` job."""

from __future__ import annotations

import asyncio
from typing import Any

from django_belay.engine.run import Interruption, Run


class AsyncRun(Run):
    """A run that is interrupted by cancelling its asyncio task while the task is in job code.

    Context methods run in other threads and raise a pending interrupt on entry and exit, as in any run.
    """

    __slots__ = ("_loop", "_task")

    _loop: asyncio.AbstractEventLoop | None
    _task: asyncio.Task[Any] | None

    def attach(self, loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
        """Set the task that runs the job. Call this in the event loop before the job's code starts."""
        self._loop, self._task = loop, task

    def begin(self) -> None:
        """Enter job code, or raise the pending interrupt. Call this in the event loop."""
        with self._lock:
            self.check()
            self._in_user_code = True

    def leave(self) -> None:
        """Leave job code, so that interrupts no longer cancel the task. Call this in the event loop."""
        self._in_user_code = False

    def _deliver(self, reason: Interruption) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._in_user_code and self._task is not None:
            self._task.cancel()

    def _allow_interrupts(self) -> None:
        """Do nothing, because only ``begin()`` makes the task interruptible."""

    def _defer_interrupts(self) -> None:
        """Do nothing, because only ``leave()`` protects the task from interrupts."""
