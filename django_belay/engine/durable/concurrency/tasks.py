"""Track the asyncio tasks of a job. Each gets a frame when it is created, which names its calls."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar
from types import BuiltinMethodType
from typing import Any, NamedTuple
from weakref import WeakSet

import asgiref.sync

from django_belay._compat import event_loop
from django_belay.engine.durable.calls.frames import Frame, current_frame, get_caller
from django_belay.engine.durable.cleanup.interrupts import is_handling_interrupt, started_by_handler

# This becomes the current frame at the task's first @step call. Until then, ctx calls ignore it.
_task_frame: ContextVar[Frame | None] = ContextVar("belay_task_frame", default=None)
_tracked_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
# The most event loop iterations to allow for a job's reaction.
_MAX_ITERATIONS = 100


class Timeout(NamedTuple):
    """The task that a timer interrupts, and the frame that set the timer."""

    task: asyncio.Task[Any]
    frame: Frame


def track_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's task factory, unless that has been done."""
    if loop in _tracked_loops:
        return
    original: Any = loop.get_task_factory() or _create_task
    # An eager task would run before it owns its frame, and libraries cannot see that a wrapped factory is eager.
    lazy: Any = _create_task if event_loop.is_eager(original) else original

    def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if (inherited := current_frame.get()) is None:
            return lazy(loop, coroutine, **options)
        create, named = (original, coroutine) if inherited.is_legacy else (lazy, event_loop.unwrap(coroutine))
        frame = find_frame(inherited).add_task(getattr(named, "__name__", "task").strip("_"))
        frame.unawaited.hand_over(coroutine)
        frame.unawaited.hand_over(named)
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


def find_all(root: Frame) -> set[asyncio.Task[Any]]:
    """Like ``list_tasks()``, but also search a loop that the job has started, which has no task factory."""
    loop = asyncio.get_running_loop()
    others = set() if loop in _tracked_loops else asyncio.all_tasks() - {asyncio.current_task()}
    return {*list_tasks(root, loop), *(task for task in others if _is_in(root, event_loop.get_context(task)))}


def find_contexts(root: Frame) -> list[Context]:
    """Return every copy of a run's context variables, wherever it is kept. This scans the whole heap."""
    return [one for one in gc.get_objects() if type(one) is Context and _is_in(root, one)]


def is_needed(root: Frame, task: asyncio.Task[Any]) -> bool:
    """Return whether a task is awaited or is queued for a lock, unlike a heartbeat."""
    return (
        task is root.owner
        or isinstance(event_loop.find_primitive(task), asyncio.Lock | asyncio.Semaphore)
        # A callback such as set.discard() only keeps track of the task.
        or any(
            not isinstance(callback, BuiltinMethodType) or isinstance(callback.__self__, asyncio.Future)
            for callback in event_loop.list_callbacks(task)
        )
    )


def get_path(task: asyncio.Task[Any]) -> str:
    """Return a task's name in the step history, or an empty string if it got none when it was created."""
    frame = event_loop.get_context(task).get(_task_frame)
    return frame.path if frame else ""


def is_in_thread(task: asyncio.Task[Any]) -> bool:
    return event_loop.is_waiting_in(task, asgiref.sync, asyncio.threads)


def is_in_job_thread(task: asyncio.Task[Any]) -> bool:
    return event_loop.is_waiting_in(task, asgiref.sync)


def find_owners(frame: Frame) -> list[asyncio.Task[Any]]:
    """Return the calling task, or the task that called this thread, followed by the tasks around it."""
    inner = _task_frame.get()
    owners = (get_caller(), *(one.owner for one in (*(inner.chain() if inner else ()), *frame.chain())))
    return [owner for owner in dict.fromkeys(owners) if isinstance(owner, asyncio.Task)]


async def let_run(root: Frame, before_yield: Callable[[], None]) -> None:
    """Yield to the event loop until the code of a run has nothing more to do at once.

    ``before_yield`` is called once in each of those iterations.
    """
    loop = asyncio.get_running_loop()
    for _ in range(_MAX_ITERATIONS):
        contexts = event_loop.list_ready_contexts(loop)
        if contexts is not None and not any(_is_in(root, context) for context in contexts):
            return
        before_yield()
        await asyncio.sleep(0)


def find_timeouts(
    root: Frame, among: Iterable[asyncio.TimerHandle] | None = None
) -> dict[asyncio.TimerHandle, Timeout]:
    """Return the pending timeouts of a run. Version 1 of the rules only knows those of asyncio."""
    found = {}
    for timer in event_loop.index_timers(asyncio.get_running_loop()).values() if among is None else among:
        if timer.cancelled():
            continue
        context = event_loop.get_context(timer)
        if _is_in(root, context) and (not root.is_legacy or event_loop.is_asyncio_timeout(timer)):
            frame, inner = context[current_frame] or root, context.get(_task_frame) or root
            if isinstance(task := event_loop.find_timed_task(timer, inner.owner), asyncio.Task):
                found[timer] = Timeout(task, inner if inner.base is frame.base else frame)
    return found


def find_timed(root: Frame) -> set[asyncio.Task[Any]]:
    """Return the tasks of a run that are inside a timeout."""
    return {timeout.task for timeout in find_timeouts(root).values()}


def _is_in(root: Frame, context: Context) -> bool:
    frame = context.get(current_frame)
    return frame is not None and frame.live_tasks is root.live_tasks
