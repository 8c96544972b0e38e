"""The uses of asyncio's private APIs, which show whether the tasks of a job can continue."""

import asyncio
import gc
import inspect
import math
from collections.abc import Callable, Container, Iterator
from contextvars import Context
from itertools import pairwise
from types import AsyncGeneratorType, CellType, CoroutineType, FrameType, ModuleType
from typing import Any

_PRIMITIVES = (asyncio.Lock, asyncio.Semaphore, asyncio.Event, asyncio.Condition, asyncio.Queue)


def get_awaited(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future that a task is waiting for, if any."""
    return task._fut_waiter  # type: ignore[attr-defined, no-any-return]


def list_callbacks(future: asyncio.Future[Any]) -> list[Any]:
    """Return the functions to call when a future is done. Each task that awaits it adds one."""
    return [callback for callback, _ in future._callbacks or ()]


def list_held(holder: object, kind: Any) -> list[Any]:
    """Return the instances of a class among an object's attributes or a coroutine's variables."""
    held = gc.get_referents(holder)
    held += gc.get_referents(*(one for one in held if type(one) in (dict, CellType)))
    return [one for one in held if issubclass(type(one), kind)]  # isinstance() evaluates lazy objects.


def unwrap(coroutine: Any) -> Any:
    """Look through wrappers that hold one unstarted coroutine, in a variable or in an attribute of ``self``."""
    seen = [coroutine]
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame:
        held = list_held(coroutine, CoroutineType)
        if not held and "self" in coroutine.cr_code.co_varnames:
            held = list_held(coroutine.cr_frame.f_locals.get("self"), CoroutineType)
        inner = {one for one in held if inspect.getcoroutinestate(one) == inspect.CORO_CREATED} - {*seen}
        if len(inner) != 1:
            break
        coroutine = inner.pop()
        seen.append(coroutine)
    return coroutine


def is_eager(factory: Any) -> bool:
    return getattr(factory, "__code__", None) is asyncio.eager_task_factory.__code__


def is_joining(future: object, tasks: Container[object]) -> bool:
    """Return whether a future is one of these tasks, or gathers nothing else."""
    children = getattr(future, "_children", None)
    return all(one.done() or is_joining(one, tasks) for one in children) if children else future in tasks


def is_awaiting(waiter: asyncio.Task[Any], task: asyncio.Task[Any]) -> bool:
    """Return whether one task awaits another: directly, in ``gather()`` or at the end of its ``TaskGroup``."""
    future = get_awaited(waiter)
    if future is task or task in getattr(future, "_children", ()):
        return True
    owners = (getattr(callback, "__self__", None) for callback in list_callbacks(task))
    groups = (owner for owner in owners if isinstance(owner, asyncio.TaskGroup))
    return future is not None and any(future is getattr(group, "_on_completed_fut", None) for group in groups)


def is_waiting_in(task: asyncio.Task[Any], *modules: ModuleType) -> bool:
    """Return whether a task is suspended in the code of one of these modules."""
    future, frames = get_awaited(task), list(list_frames(task.get_coro()))
    is_waiting = future is not None and not future.done()
    return is_waiting and any(frame.f_globals is vars(module) for frame in frames[-1:] for module in modules)


def find_primitive(task: asyncio.Task[Any]) -> object:
    """Return the lock, semaphore, event or queue of asyncio that a task is waiting for, if any."""
    if not is_waiting_in(task, asyncio.locks, asyncio.queues):
        return None
    return next(iter(list_held(list(walk_stack(task.get_coro()))[-1][0], _PRIMITIVES)), None)


def list_acquired(task: asyncio.Task[Any]) -> list[object]:
    """Return the locks and semaphores whose ``async with`` blocks a task has entered."""
    stack = gc.get_referents(*(coroutine for coroutine, _ in walk_stack(task.get_coro())))
    locks = (lock for function, lock in pairwise(stack) if function is asyncio.Lock.__aexit__)
    return [lock for lock in locks if lock is not find_primitive(task)]


def list_frames(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    return (frame for _, frame in walk_stack(awaitable))


def walk_stack(awaitable: Any) -> Iterator[tuple[object, FrameType]]:
    """Yield a suspended coroutine and those that it awaits, each with its frame."""
    while awaitable is not None:
        current = awaitable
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
            yield current, frame


def list_ready_contexts(loop: asyncio.AbstractEventLoop) -> list[Context] | None:
    """Return the context of each callback that is about to run, or ``None`` for a loop such as uvloop's."""
    ready = getattr(loop, "_ready", None)
    return None if ready is None else [handle.get_context() for handle in list(ready)]


def list_due_timers(loop: asyncio.AbstractEventLoop) -> list[asyncio.TimerHandle]:
    """Return the timers that are due but have not run yet."""
    return [one for one in list(getattr(loop, "_ready", ())) if isinstance(one, asyncio.TimerHandle)]


def index_timers(loop: asyncio.AbstractEventLoop) -> dict[int, asyncio.TimerHandle]:
    """Return the timers that are yet to run, by ID. A loop such as uvloop's does not show them."""
    handles = (*getattr(loop, "_scheduled", ()), *list_due_timers(loop))
    return dict(zip(map(id, handles), handles, strict=True))


def call_before(timer: Any, callback: Callable[..., None], *args: object) -> asyncio.Handle:
    """Schedule a callback just ahead of a timer that is yet to run, even if the timer is already due."""
    loop = asyncio.get_running_loop()
    if timer._scheduled:
        return loop.call_at(math.nextafter(timer.when(), 0), callback, *args)
    ready, handle = loop._ready, asyncio.Handle(callback, args, loop)  # type: ignore[attr-defined]
    ready.insert(list(ready).index(timer), handle)
    return handle


def is_asyncio_timeout(timer: Any) -> bool:
    namespace = getattr(timer._callback, "__globals__", None)
    return namespace is vars(asyncio.tasks) or namespace is vars(asyncio.timeouts)


def find_timed_task(timer: Any, creator: object) -> object:
    """Return the task that a timer interrupts, if any. A cancel scope is an object that holds its task."""
    if is_asyncio_timeout(timer) and timer._args:  # The argument is the future that the task awaits.
        return next(
            (task for one in list_callbacks(timer._args[0]) for task in list_held(one, asyncio.Task)), None
        )
    held = list_held(getattr(timer._callback, "__self__", None), asyncio.Task)
    return held[0] if held else creator if is_asyncio_timeout(timer) else None


def expire(timer: asyncio.TimerHandle) -> None:
    """Run a timer ahead of its time."""
    timer._run()
    timer.cancel()


def detach_loop(loop: asyncio.AbstractEventLoop, on_resume: Callable[[], None]) -> None:
    """Make the calling thread forget its running loop, which is suspended in a greenlet, until that is resumed."""

    def attach() -> None:
        asyncio._set_running_loop(loop)
        on_resume()

    asyncio._set_running_loop(None)
    if not loop.is_closed():
        loop.call_soon(attach, context=Context())
        ready = getattr(loop, "_ready", None)
        if ready:  # The callbacks that were already due need the running loop too.
            ready.rotate(1)
