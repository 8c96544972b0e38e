"""The threads behind ``asyncio.to_thread()``, which the async jobs of a process share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, cast

from django_belay.engine.run import Resource, Run, active_run
from django_belay.engine.telemetry import Hooks, call_hook


class DefaultExecutor(ThreadPoolExecutor):
    """A thread pool that tracks calls per attempt and releases database connections after each call."""

    def __init__(self, hooks: Hooks) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._hooks = hooks

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def call() -> Any:
            try:
                return function(*args, **kwargs)
            finally:
                call_hook(self._hooks.after_job)

        future = super().submit(call)
        if run := active_run():
            futures = self._get_futures(run)
            futures.add(future)
            future.add_done_callback(futures.discard)
        return future

    async def wait_for(self, run: Run) -> None:
        """Wait for the calls of an attempt. Cancelling its task does not stop them."""
        await asyncio.gather(*map(asyncio.wrap_future, list(self._get_futures(run))), return_exceptions=True)

    def add_thread(self) -> None:
        self._max_workers += 1
        super().submit(lambda: None)  # Starts the thread.

    def _get_futures(self, run: Run) -> set[Future[Any]]:
        return cast(_Calls, run.resources.setdefault(self, _Calls(self))).futures


@dataclass
class _Calls(Resource):
    executor: DefaultExecutor
    futures: set[Future[Any]] = field(default_factory=set)

    def revoke(self) -> None:
        """Start replacements for threads that are stuck in an abandoned attempt."""
        for _ in range(len(self.futures)):
            self.executor.add_thread()
