"""Distinguish the code that cleans up after an interrupt from the code that has yet to receive it."""

import threading
from asyncio import CancelledError
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from django_belay.engine.caller.sequences import is_handling
from django_belay.engine.run import Interrupted, current_run
from django_belay.exceptions import LeaseLost, Shutdown, Timeout

#: Whether this task was started by code that was handling an interrupt.
started_by_handler: ContextVar[bool] = ContextVar("belay_started_by_handler", default=False)
# The pool threads that work for such code. They cannot use the variable, because asyncio.to_thread()
# copies the context before it submits the call.
_handler_threads: set[int] = set()


def is_handling_interrupt() -> bool:
    """Return whether the caller is part of an ``except`` or ``finally`` block for its run's interrupt."""
    run = current_run.get()
    if run is None:
        return False
    is_delegated = started_by_handler.get() or threading.get_ident() in _handler_threads
    if is_delegated or is_handling((LeaseLost, Shutdown)):
        return True
    # A step can time out, and a task can be cancelled, without the run being interrupted.
    return run.is_interrupted and is_handling((Timeout, Interrupted, CancelledError))


def call_for_handler(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Make a call that code submitted to a thread pool while it was handling an interrupt."""
    thread_id = threading.get_ident()
    _handler_threads.add(thread_id)
    try:
        return function(*args, **kwargs)
    finally:
        _handler_threads.discard(thread_id)
