"""The internals of CPython that separate a fork's own objects from those that it inherited."""

import ctypes
import gc
import multiprocessing.process
import multiprocessing.util
import os
import threading
import weakref
from collections.abc import Callable
from logging.handlers import QueueListener
from typing import Any


def find_objects(matches: Callable[[type], bool]) -> list[Any]:
    """Return the objects whose class, or one of its bases, matches. Frozen objects are not found."""
    objects = gc.get_objects()
    classes = {id(cls): cls for cls in map(type, objects)}  # A class may be unhashable.
    wanted = {key for key, cls in classes.items() if any(map(matches, cls.__mro__))}
    return [obj for obj in objects if id(type(obj)) in wanted]


def keep_forever(obj: object) -> None:
    """Keep an object alive even while the interpreter shuts down."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(obj))


def list_finalizers() -> list[Any]:
    """Return the ``weakref.finalize`` objects that have not run."""
    return list(weakref.finalize._registry)  # type: ignore[attr-defined]


def run_finalizers() -> None:
    """Run the exit handler of ``weakref.finalize``."""
    weakref.finalize._exitfunc()  # type: ignore[attr-defined]


def reset_multiprocessing() -> None:
    """Forget the parent's children and make its queues usable, as ``multiprocessing`` does in its own forks."""
    children = multiprocessing.process._children  # type: ignore[attr-defined]
    children -= {child for child in children if child._parent_pid != os.getpid()}
    multiprocessing.util._run_after_forkers()  # type: ignore[attr-defined]


def shut_down_multiprocessing() -> None:
    """Run the exit handler of ``multiprocessing``, which skips the finalizers of other processes."""
    multiprocessing.util._exit_function()  # type: ignore[attr-defined]


def join_threads() -> None:
    """Stop executors and wait for non-daemon threads, as the interpreter does before its exit handlers."""
    threading._shutdown()  # type: ignore[attr-defined]


def get_listener_thread(listener: QueueListener) -> threading.Thread | None:
    """Return the thread of a listener that has been started and not stopped."""
    return getattr(listener, "_thread", None)


def request_listener_stop(listener: Any) -> None:
    """Like ``enqueue_sentinel()``, but wait for room in a bounded queue."""
    listener.queue.put(listener._sentinel)
