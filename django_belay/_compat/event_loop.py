"""The uses of asyncio's private APIs, which show whether the tasks of a job can continue."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextvars import Context
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import Any, Literal, TypeAlias

#: ``blocked`` means that only another task can end the wait. ``sync`` is a call of ``sync_to_async()``, and
#: ``thread`` is a call in any other thread. ``busy`` covers timers and the network.
Activity: TypeAlias = Literal["blocked", "sync", "thread", "busy"]

_BLOCKING_MODULES = ("asyncio.locks", "asyncio.queues", "asyncio.taskgroups", "asyncio.tasks")
_ANYIO_WAITS = ("__aexit__", "acquire", "acquire_on_behalf_of")
_TIMEOUT_CALLBACKS = ("_on_timeout", "_handle_timeout", "_release_waiter")


def get_awaited(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future that a task is waiting for, if any."""
    return task._fut_waiter  # type: ignore[attr-defined, no-any-return]


def list_callbacks(future: asyncio.Future[Any]) -> list[Any]:
    """Return the functions to call when a future is done. Each task that awaits it adds one."""
    return [callback for callback, _ in future._callbacks or ()]


def get_activity(task: asyncio.Task[Any]) -> Activity:
    """Return what a task is waiting for."""
    future, frames = get_awaited(task), list(list_frames(task.get_coro()))
    if future is None or future.done() or not frames:
        return "busy"
    module, function = frames[-1].f_globals.get("__name__", ""), frames[-1].f_code.co_name
    if module == "asgiref.sync":
        return "sync"
    if module == "asyncio.threads" or function == "run_sync_in_worker_thread":
        return "thread"
    # AnyIO reads from a socket by waiting for an event.
    if function == "sleep" or any(frame.f_code.co_qualname.startswith("SocketStream.") for frame in frames):
        return "busy"
    is_shield = any("shield" in getattr(callback, "__qualname__", "") for callback in list_callbacks(future))
    is_blocked = (
        isinstance(future, asyncio.Task | asyncio.tasks._GatheringFuture)  # type: ignore[attr-defined]
        or module in _BLOCKING_MODULES
        or (module.startswith("anyio.") and function in _ANYIO_WAITS)
        or (is_shield and not module.startswith("django_belay."))
    )
    return "blocked" if is_blocked else "busy"


def list_frames(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while awaitable is not None:
        if isinstance(awaitable, CoroutineType):
            frame, awaitable = awaitable.cr_frame, awaitable.cr_await
        elif isinstance(awaitable, AsyncGeneratorType):
            frame, awaitable = awaitable.ag_frame, awaitable.ag_await
        else:  # The wrappers that __await__() and __anext__() return have no attribute for their source.
            sources = gc.get_referents(awaitable)
            awaitable = next(
                (one for one in sources if type(one) in (CoroutineType, AsyncGeneratorType)), None
            )
            continue
        if frame is not None:
            yield frame


def list_ready_contexts(loop: asyncio.AbstractEventLoop) -> list[Context] | None:
    """Return the context of each callback that is about to run, or ``None`` for a loop such as uvloop's."""
    ready = getattr(loop, "_ready", None)
    return None if ready is None else [handle._context for handle in list(ready)]


def list_timeout_contexts(loop: asyncio.AbstractEventLoop) -> list[Context]:
    """Return the context of each pending timeout of ``asyncio.timeout()``, ``wait_for()`` and the like."""
    return [
        handle._context
        for handle in getattr(loop, "_scheduled", ())
        if getattr(handle._callback, "__name__", "") in _TIMEOUT_CALLBACKS
        and handle._callback.__module__.startswith("asyncio.")
    ]
