"""Give each asyncio task a frame when it is created, because tasks reach their steps in any order."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from django_belay.engine.context.frames import Frame, current_frame, get_caller

# This becomes the current frame at the task's first @step call. Until then, ctx calls ignore it.
_task_frame: ContextVar[Frame | None] = ContextVar("belay_task_frame", default=None)
_tracked_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


def track_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's task factory, unless that has been done."""
    if loop in _tracked_loops:
        return
    create: Any = loop.get_task_factory() or _create_task

    def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if (inherited := current_frame.get()) is None:
            return create(loop, coroutine, **options)
        frame = find_frame(inherited).add_task(getattr(coroutine, "__name__", "task").strip("_"))
        token = _task_frame.set(frame)
        try:
            frame.owner = create(loop, coroutine, **options)
        finally:
            _task_frame.reset(token)
        return frame.owner

    _tracked_loops.add(loop)
    loop.set_task_factory(factory)


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


def find_frame(inherited: Frame) -> Frame:
    """Return the frame of the calling task if it was created under ``inherited``, or else that frame."""
    frame = _task_frame.get()
    if frame is None or inherited.owner is get_caller() or frame.base is not inherited.base:
        return inherited
    return frame


def is_caller(frame: Frame) -> bool:
    """Return whether the caller runs the frame, or is a thread that the frame's task has called."""
    caller, owner = get_caller(), frame.owner
    if isinstance(owner, asyncio.Task) and not isinstance(caller, asyncio.Task):
        return owner.get_loop() in _tracked_loops
    return owner is caller
