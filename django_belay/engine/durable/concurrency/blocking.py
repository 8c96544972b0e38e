"""The threads that make the storage calls and run the hooks of async jobs."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Protocol

from asgiref.sync import sync_to_async

from django_belay.engine.caller.threads import start_own_thread
from django_belay.engine.hooks import Hooks
from django_belay.engine.telemetry import call_hook
from django_belay.storage.base.job_transaction import find_job_transaction


class Caller(Protocol):
    """Runs a blocking function outside of the event loop."""

    async def __call__[T](self, function: Callable[[], T], /) -> T: ...


async def call_sync[T](function: Callable[[], T]) -> T:
    """Call a function in the thread that runs the job's ORM calls."""
    return await sync_to_async(function)()


class SharedThread:
    """Makes calls in the thread of a job's ORM calls, even while the job's code is blocked in that thread."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._tasks: set[asyncio.Task[None]] = set()

    async def call[T](self, function: Callable[[], T]) -> T:
        future: Future[T] = Future()
        with self._changed:
            self._calls.append((future, partial(copy_context().run, function)))
            self._changed.notify_all()
        # Bypass the task factory, because this is not one of the job's own tasks.
        task = asyncio.Task(call_sync(self._serve_one))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return await asyncio.wrap_future(future)

    def serve_until(self, future: Future[Any], timeout_s: float) -> bool:
        """Make calls until ``future`` is done, and return true. Return false if nothing happens in time."""
        while not future.done():
            with self._changed:
                if not self._changed.wait_for(lambda: self._calls or future.done(), timeout_s):
                    return False
            self._serve_one()
        return True

    def notify(self, _future: object) -> None:
        """Make ``serve_until()`` check its future."""
        with self._changed:
            self._changed.notify_all()

    def _serve_one(self) -> None:
        """Make the next call that is not cancelled. A closing loop also cancels the task that would discard one."""
        while True:
            with self._changed:
                if not self._calls:
                    return
                future, function = self._calls.popleft()
            if future.set_running_or_notify_cancel():
                _resolve(future, function)
                del future
                return


def _resolve(future: Future[Any], function: Callable[[], Any]) -> None:
    try:
        value = function()
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(value)
    finally:
        del future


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

    async def call[T](self, function: Callable[[], T]) -> T:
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
                start_own_thread(thread)
                self._threads.append(thread)

    def stop(self) -> None:
        """Make the threads exit after the queued calls."""
        for _ in self._threads:
            self._calls.put(None)

    def _submit[T](self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            self._busy += 1
        if find_job_transaction():
            start_own_thread(threading.Thread(target=self._work, args=([(future, function)],), daemon=True))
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
            _resolve(future, function)
        finally:
            del future
            call_hook(self._hooks.after_job)
            with self._lock:
                self._busy -= 1
