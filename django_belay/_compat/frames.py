"""Free the local variables that the tracebacks of exceptions hold, without waiting for the garbage collector.

A frame that holds its own exception, in a variable, a future or a task, forms a reference cycle.
"""

import gc
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Final

#: The modules that run ``sync_to_async()``, ``async_to_sync()`` and ``wait_for()``. Their frames hold an exception
#: that a call raises, and some also hold the one that its caller is handling.
_BRIDGES: Final = (
    "asgiref.sync",
    "asgiref.current_thread_executor",
    "asyncio.tasks",
    "concurrent.futures.thread",
)


def drop_tracebacks(errors: Iterable[BaseException | None], *, keep: Iterable[BaseException]) -> None:
    """Remove the tracebacks of exceptions, including chained and grouped ones, and clear their frames.

    An exception that the job caught earlier can hold the same frames through a cycle of its own.
    """
    related = find_related(errors)
    for key in related.keys() - find_related(keep).keys():
        for frame, _line in traceback.walk_tb(related[key].__traceback__):
            _clear(frame)
        BaseException.with_traceback(related[key], None)


def has_bridge_frames(error: BaseException) -> bool:
    """Return whether an exception, or one that it wraps, has passed between threads or tasks."""
    return any(_iter_bridge_frames(error))


def clear_bridge_frames(error: BaseException) -> None:
    """Clear the frames that passed an exception between threads or tasks. Others keep their variables."""
    for frame in _iter_bridge_frames(error):
        _clear(frame)


def _iter_bridge_frames(error: BaseException) -> Iterator[FrameType]:
    for related in find_related([error]).values():
        for frame, _line in traceback.walk_tb(related.__traceback__):
            if _get_module(frame) not in _BRIDGES:
                continue
            caller: FrameType | None = frame  # The executor's frames above it hold the same arguments.
            while caller and _get_module(caller).startswith((*_BRIDGES, "django_belay.")):
                yield caller
                caller = caller.f_back


def _get_module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _clear(frame: FrameType) -> None:
    # Only finished frames are tracked. Clearing a suspended one would close its coroutine.
    if gc.is_tracked(frame):
        frame.clear()


def find_related(errors: Iterable[BaseException | None]) -> dict[int, BaseException]:
    """Return exceptions and those that they wrap, by ID."""
    pending, found = list(errors), {}
    while pending:
        error = pending.pop()
        if error is not None and id(error) not in found:
            found[id(error)] = error
            pending += error.__cause__, error.__context__
            pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return found
