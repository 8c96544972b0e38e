"""Track the asyncio tasks of a job. Each gets a frame when it is created, which names its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextvars import Context, ContextVar
from typing import Any
from weakref import WeakSet

from django_belay._compat.event_loop import list_callbacks, list_ready_contexts, list_timeout_contexts
from django_belay.engine.durable.calls.frames import Frame, current_frame, get_caller
from django_belay.engine.durable.cleanup.interrupts import is_handling_interrupt, started_by_handler

# This becomes the current frame at the task's first @step call. Until then, ctx calls ignore it.
_task_frame: ContextVar[Frame | None] = ContextVar("belay_task_frame", default=None)
_tracked_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
# The most event loop iterations to allow for a job's reaction, and the number for a loop that cannot be inspected.
_MAX_ITERATIONS, _GUESSED_ITERATIONS = 100, 10


def track_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's task factory, unless that has been done."""
    if loop in _tracked_loops:
        return
    create: Any = loop.get_task_factory() or _create_task

    def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if (inherited := current_frame.get()) is None:
            return create(loop, coroutine, **options)
        frame = find_frame(inherited).add_task(getattr(coroutine, "__name__", "task").strip("_"))
        frame.unawaited.hand_over(coroutine)
        token, handler_token = _task_frame.set(frame), started_by_handler.set(is_handling_interrupt())
        try:
            task = frame.owner = create(loop, coroutine, **options)
        finally:
            _task_frame.reset(token)
            started_by_handler.reset(handler_token)
        watch(frame, task)
        return task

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


def watch(frame: Frame, task: asyncio.Task[Any]) -> None:
    """Count a task among those of the frame's run."""
    if task not in frame.live_tasks and (frame.outer or task is not frame.owner):
        frame.live_tasks.add(task)
        task.add_done_callback(frame.live_tasks.discard)


def list_tasks(root: Frame, loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Return the unfinished tasks of a run in one event loop."""
    tasks = (root.owner, *root.live_tasks)
    return [
        task
        for task in tasks
        if isinstance(task, asyncio.Task) and task.get_loop() is loop and not task.done()
    ]


def is_awaited(task: asyncio.Task[Any]) -> bool:
    """Return whether anything other than ``watch()`` is waiting for a task."""
    return len(list_callbacks(task)) > 1


def find_owners(frame: Frame) -> list[asyncio.Task[Any]]:
    """Return the calling task, or the task that called this thread, followed by the tasks around it."""
    inner = _task_frame.get()
    owners = (get_caller(), *(one.owner for one in (*(inner.chain() if inner else ()), *frame.chain())))
    return [owner for owner in dict.fromkeys(owners) if isinstance(owner, asyncio.Task)]


async def let_run(root: Frame) -> None:
    """Yield to the event loop until the code of a run has nothing more to do at once."""
    loop = asyncio.get_running_loop()
    for iteration in range(_MAX_ITERATIONS):
        contexts = list_ready_contexts(loop)
        if (
            iteration >= _GUESSED_ITERATIONS
            if contexts is None
            else not any(_is_in(root, c) for c in contexts)
        ):
            return
        await asyncio.sleep(0)


def has_timeout(root: Frame, owners: Collection[object]) -> bool:
    """Return whether one of these tasks of a run is inside an asyncio timeout."""
    contexts = list_timeout_contexts(asyncio.get_running_loop())
    return any(
        _is_in(root, context) and (context.get(_task_frame) or root).owner in owners for context in contexts
    )


def _is_in(root: Frame, context: Context) -> bool:
    frame = context.get(current_frame)
    return frame is not None and frame.live_tasks is root.live_tasks
