"""Blocking calls of the event loop, storage and hooks, in a few threads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from django_belay.engine.telemetry import Hooks, call_hook

T = TypeVar("T")


def carried(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function in a thread for the event loop.

    Python 3.11 cannot carry a StopIteration there, and who awaits it would wait for ever.
    """
    try:
        return function(*args, **kwargs)
    except StopIteration as error:
        raise RuntimeError("a function that async code called raised StopIteration") from error


class BlockingCalls:
    """Made in threads shared by all async jobs of a process, started as they are needed.

    They are daemons, unlike those of an executor of the standard library: a call that hangs
    must not keep a stopping process alive.
    """

    def __init__(self, size: int, hooks: Hooks) -> None:
        self._size = size
        self._hooks = hooks
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._busy = 0

    async def call(self, function: Callable[[], T]) -> T:
        """What the function gives, called in a thread.

        A cancelled caller waits for the call all the same: engine work under way, such as
        the writing of a step, is over before the job's end is written.
        """
        future = asyncio.wrap_future(self._submit(partial(copy_context().run, function)))
        cancelled: asyncio.CancelledError | None = None
        while True:
            try:
                value = await asyncio.shield(future)
            except asyncio.CancelledError as error:
                cancelled = error
                if not future.done():
                    continue
                future.exception()  # seen: the cancellation is what the job gets
                raise
            if cancelled is not None:
                raise cancelled
            return value

    def staff(self) -> None:
        """See to a thread for each call, up to the size.

        Raises:
            RuntimeError: None can be started now; the next call tries again.
        """
        with self._lock:
            while len(self._threads) < min(self._busy, self._size):
                name = f"belay-async-{len(self._threads) + 1}"
                thread = threading.Thread(target=self._work, name=name, daemon=True)
                thread.start()
                self._threads.append(thread)

    def stop(self) -> None:
        """Let the threads end after the calls they have."""
        for _ in self._threads:
            self._calls.put(None)

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            self._busy += 1
        self._calls.put((future, function))
        with suppress(RuntimeError):  # the call waits for a thread
            self.staff()
        return future

    def _work(self) -> None:
        try:
            while (call := self._calls.get()) is not None:
                self._perform(*call)
                del call
        finally:
            call_hook(self._hooks.thread_ended)

    def _perform(self, future: Future[Any], function: Callable[[], Any]) -> None:
        try:
            value = carried(function)
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(value)
        finally:
            call_hook(self._hooks.after_job)
            with self._lock:
                self._busy -= 1
