"""Detect calls of async steps and ``ctx`` methods that are never awaited."""

import asyncio
import gc
import inspect
from collections.abc import Coroutine
from types import CellType, CoroutineType
from typing import Any

from django_belay.exceptions import ConfigurationError


class Unawaited(dict[Coroutine[Any, Any, Any], tuple[str, object]]):
    """The coroutines of the step calls in a job's or step's function, each with its description and its caller."""

    def hand_over(self, coroutine: object) -> None:
        """Forget the calls that a new task's coroutine holds. The task may be cancelled before it gets to them."""
        queue: list[Any] = [coroutine]
        seen = set()
        while self and queue:
            item = queue.pop()
            if type(item) in (CoroutineType, CellType, tuple, list) and id(item) not in seen:
                seen.add(id(item))
                if type(item) is not CoroutineType or self.pop(item, None) is None:
                    queue += gc.get_referents(item)

    def forget_started(self) -> None:
        for coroutine in list(self):
            if inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED:
                self.pop(coroutine, None)

    def check(self, prefix: str = "") -> None:
        """Raise ``ConfigurationError`` for a call that has not started, unless its task was cancelled."""
        if not self:
            return
        for coroutine, (name, caller) in list(self.items()):
            is_cancelled = isinstance(caller, asyncio.Task) and caller.cancelling()
            if (
                name.startswith(prefix)
                and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
                and not is_cancelled
            ):
                coroutine.close()
                raise ConfigurationError(
                    f"{name} was called but never awaited, so it did not run. "
                    "Await the call or, in synchronous code, use async_to_sync()."
                )
