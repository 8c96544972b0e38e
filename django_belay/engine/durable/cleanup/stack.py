"""Look for cleanup code in the functions that are running when a job makes a durable call."""

import asyncio
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

from django_belay._compat.cpython import get_frame
from django_belay._compat.event_loop import list_frames
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.tasks import find_owners
from django_belay.exceptions import Cancel

# The functions that call a step's function.
_STEP_CALLERS = ("Steps.perform", "DurableRun.perform_async")
# The modules that call a job's function.
_JOB_CALLERS = frozenset({"django_belay.engine.durable.job_call", "django_belay.engine.execution.runner"})


def examine(sequence: CallSequence, skip: int) -> tuple[int | None, bool]:
    """Return how many steps enclose the innermost function that can catch ``Cancel``, or ``None`` if none can.

    Also return whether a function uses ``on_abort()``, and so needs the result of a step that is cancelled.
    The ``skip`` innermost callers must be the engine's, and are not read.
    """
    depth, found, may_declare = len(sequence.parents), None, False
    for caller in list_callers(sequence, skip + 1):
        namespace = caller.f_globals
        if namespace.get("__name__", "").startswith("django_belay."):
            if depth and caller.f_code.co_qualname in _STEP_CALLERS:
                depth -= 1
            continue
        code = caller.f_code
        may_declare |= "on_abort" in code.co_names
        if found is None and code.co_exceptiontable and _names_cancel(code, namespace):
            found = depth
    return found, may_declare


def _names_cancel(code: CodeType, namespace: dict[str, Any]) -> bool:
    names = (*code.co_names, *code.co_freevars)
    return any(name == "Cancel" or namespace.get(name) is Cancel for name in names)


def list_callers(sequence: CallSequence, skip: int = 0) -> list[FrameType]:
    """Return the frames of ``list_own_frames()``, followed by those of the tasks around the caller."""
    frames = list_own_frames(skip + 1)
    for task in find_owners(sequence):
        frames += _list_task_frames(task)
    return frames


def _list_task_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    for caller in reversed(list(list_frames(task.get_coro()))):
        if caller.f_globals.get("__name__") in _JOB_CALLERS:
            return
        yield caller


def list_own_frames(skip: int = 0) -> list[FrameType]:
    """Return the job's Python frames in this thread, innermost first and without the first ``skip``."""
    frames = []
    # This function's own frame would form a cycle with the list. The last one to skip may have no caller.
    caller = get_frame(skip).f_back
    while caller is not None and caller.f_globals.get("__name__") not in _JOB_CALLERS:
        frames.append(caller)
        caller = caller.f_back
    return frames
