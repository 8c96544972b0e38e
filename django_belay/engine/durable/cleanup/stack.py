"""Look for cleanup code in the functions that are running when a job makes a durable call."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import currentframe
from itertools import takewhile
from types import FrameType

from django_belay._compat.event_loop import list_frames
from django_belay.engine.durable.calls.sequences import CallSequence
from django_belay.engine.durable.concurrency.tasks import find_owners
from django_belay.exceptions import Cancel

# The functions that call a step's function.
_STEP_CALLERS = ("Steps.perform", "Attempt.perform_async")


def examine(sequence: CallSequence) -> tuple[int | None, bool]:
    """Return how many steps enclose the innermost function that can catch ``Cancel``, or ``None`` if none can.

    Also return whether a function uses ``on_abort()``, and so needs the result of a step that is cancelled.
    """
    depth, found, may_declare = len(sequence.parents), None, False
    for caller in list_callers(sequence):
        code, namespace = caller.f_code, caller.f_globals
        if namespace.get("__name__", "").startswith("django_belay."):
            depth -= code.co_qualname in _STEP_CALLERS
            continue
        may_declare |= "on_abort" in code.co_names
        names = (*code.co_names, *code.co_freevars) if found is None and code.co_exceptiontable else ()
        if any(name == "Cancel" or namespace.get(name) is Cancel for name in names):
            found = max(depth, 0)
    return found, may_declare


def list_callers(sequence: CallSequence) -> Iterator[FrameType]:
    yield from list_own_frames()
    for task in find_owners(sequence):
        yield from takewhile(_is_in_job, reversed(list(list_frames(task.get_coro()))))


def list_own_frames() -> Iterator[FrameType]:
    """Yield the job's Python frames in this thread, innermost first."""
    caller = currentframe()
    while caller is not None and _is_in_job(caller):
        yield caller
        caller = caller.f_back


def _is_in_job(caller: FrameType) -> bool:
    module = caller.f_globals.get("__name__")
    return module not in ("django_belay.engine.durable.job_call", "django_belay.engine.execution.runner")
