"""Suspend an async job without losing the work of its concurrent steps."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import NoReturn

from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.engine.context.calls import Calls
from django_belay.exceptions import Park, Snooze

#: How long to wait for the next step to finish. It may be blocked on a lock that a suspended task holds.
STEP_GRACE_S = 120.0


class Suspension:
    """Lets the running steps of an async job finish before the job parks, snoozes or fails.

    Attributes:
        running: The names of the steps that can still make progress.
        order: The lock that serializes the calls that may suspend the job.
    """

    def __init__(self, calls: Calls, allow_early_wake: Callable[[str], Awaitable[None]]) -> None:
        self._calls = calls
        self._requests: list[Park | Snooze] = []
        self._allow_early_wake = allow_early_wake
        self._has_stopped = False
        self._lock = asyncio.Lock()
        self.order = asyncio.Lock()
        self.running: set[str] = set()

    async def suspend(self, request: Park | Snooze) -> NoReturn:
        """Hold the calling task until no step is running, then stop the whole job."""
        calls = self._calls
        if not self._has_stopped and calls.uses_step_functions:
            self.running.difference_update(calls.frame.parents)
            self._requests.append(request)
            try:
                async with self._lock:
                    await self._stop_job()
            finally:
                self._requests.remove(request)
        calls.stop = calls.stop or request
        try:
            calls.check_stop()
            raise request
        finally:
            del request  # Its traceback refers to this frame.

    async def _stop_job(self) -> None:
        calls = self._calls
        if self._has_stopped:
            return
        await self.wait_for_steps()
        calls.stop = calls.stop or await self._combine_requests()
        self._has_stopped = True
        calls.cancel_job_task()

    async def _combine_requests(self) -> Park | Snooze:
        """Return the request that is due first. If it is a sleep, listen for an awaited signal meanwhile."""
        first, *later = sorted(self._requests, key=_wake_time)
        for request in later:
            if isinstance(first, Snooze) and isinstance(request, Park) and request.name != CHILDREN_SIGNAL:
                await self._allow_early_wake(request.name)
                request.deadline = first.until
                return request
        return first

    async def wait_for_steps(self) -> None:
        await asyncio.sleep(0)  # Let tasks start that were created together with the caller.
        seen: set[str] = set()
        deadline = 0.0
        while self.running:
            if self.running != seen:
                seen, deadline = set(self.running), time.monotonic() + STEP_GRACE_S
            elif time.monotonic() > deadline:
                return
            await asyncio.sleep(0.01)


def _wake_time(request: Park | Snooze) -> datetime:
    if isinstance(request, Snooze):
        return request.until
    return request.deadline or datetime.max.replace(tzinfo=UTC)
