"""A small thread pool for the storage calls and hooks of async jobs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from django_belay.engine.telemetry import Hooks, call_hook
from django_belay.storage.base.job_transaction import find_job_transaction

T = TypeVar("T")


def call_for_future(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function, converting ``StopIteration`` to ``RuntimeError``.

    Python 3.11 cannot set ``StopIteration`` on an asyncio future, so the awaiting task would hang.
    """
    try:
        return function(*args, **kwargs)
    except StopIteration as error:
        raise RuntimeError("A function called from async code raised StopIteration.") from error


class BlockingCalls:
    """A pool of lazily started threads that the async jobs of a process share.

    Unlike ``ThreadPoolExecutor``, it uses daemon threads, so a hung call cannot keep the process alive.
    """

    def __init__(self, size: int, hooks: Hooks) -> None:
        self._size = size
        self._hooks = hooks
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._busy = 0

    async def call(self, function: Callable[[], T]) -> T:
        """Call a function in a pool thread and return its result.

        Cancellation is deferred until the call returns, so that writes complete before the job is acked.
        """
        future = asyncio.wrap_future(self._submit(partial(copy_context().run, function)))
        cancelled: asyncio.CancelledError | None = None
        try:
            while True:
                try:
                    value = await asyncio.shield(future)
                except asyncio.CancelledError as error:
                    cancelled = error
                    if not future.done():
                        continue
                    future.exception()  # Mark any exception as retrieved. The cancellation takes precedence.
                    raise
                if cancelled is not None:
                    raise cancelled
                return value
        finally:
            del future, cancelled  # The traceback of their exceptions refers to this frame.

    def ensure_threads(self) -> None:
        """Start a thread per pending call, up to the pool size. Raise ``RuntimeError`` if that fails."""
        with self._lock:
            while len(self._threads) < min(self._busy, self._size):
                name = f"belay-async-{len(self._threads) + 1}"
                calls = iter(self._calls.get, None)
                thread = threading.Thread(target=self._work, args=(calls,), name=name, daemon=True)
                thread.start()
                self._threads.append(thread)

    def stop(self) -> None:
        """Make the threads exit after the queued calls."""
        for _ in self._threads:
            self._calls.put(None)

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            self._busy += 1
        if find_job_transaction():
            threading.Thread(target=self._work, args=([(future, function)],), daemon=True).start()
            return future
        self._calls.put((future, function))
        with suppress(RuntimeError):  # The call stays queued until a thread is available.
            self.ensure_threads()
        return future

    def _work(self, calls: Iterable[tuple[Future[Any], Callable[[], Any]]]) -> None:
        try:
            for call in calls:
                self._perform(*call)
                del call
        finally:
            call_hook(self._hooks.thread_ended)

    def _perform(self, future: Future[Any], function: Callable[[], Any]) -> None:
        try:
            value = call_for_future(function)
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(value)
        finally:
            del future
            call_hook(self._hooks.after_job)
            with self._lock:
                self._busy -= 1
