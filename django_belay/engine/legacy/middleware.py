"""Recognize async middleware that predates the ``async_capable`` attribute.

In the first release, ``call_next()`` returned an awaitable for an async job, even to middleware that was a plain
function. Such middleware now runs in a thread, where ``call_next()`` waits and returns the job's result. That would
break a plain function that was written to handle the awaitable, so its code is examined::

    def limiting(context, call_next):  # Gets an awaitable, because it passes it to a coroutine function.
        return asyncio.wait_for(call_next(context), 5)

    def notifying(context, call_next):  # Runs in a thread, because it waits for the coroutine that it starts.
        value = call_next(context)
        async_to_sync(notify)()
        return value

This is a guess, so the system check ``belay.W025`` asks for ``async_capable`` on each function that it selects.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
from collections.abc import Callable
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

# Code that tests for an awaitable or needs a running event loop.
_AWAITABLE_NAMES = {"isawaitable", "iscoroutine", "isfuture", "current_task", "get_running_loop"}
_LOOP_FUNCTIONS = (asyncio.create_task, asyncio.ensure_future, asyncio.gather, asyncio.shield, asyncio.Task)
# Code that blocks until a coroutine has finished, which it cannot do in the event loop's thread.
_BLOCKING_NAMES = {"async_to_sync", "run_coroutine_threadsafe", "run_until_complete"}


@cache
def handles_awaitables(function: Callable[..., Any], owner: type) -> bool:
    """Guess whether a function is written for the first release. ``owner`` is its class, if it is a method."""
    function = inspect.unwrap(function)
    if not hasattr(function, "__code__"):
        return False
    code = function.__code__
    names = {*code.co_names, *code.co_freevars}
    values = _resolve_names(function, names, owner)

    # The order matters. Middleware that tests for an awaitable may block in its branch for synchronous jobs,
    # and middleware that blocks also mentions the coroutine that it waits for.
    tests_for_awaitable = bool(names & _AWAITABLE_NAMES)
    uses_running_loop = any(value is known for value in values for known in _LOOP_FUNCTIONS)
    if tests_for_awaitable or uses_running_loop:
        return True
    waits_for_coroutine = bool(names & _BLOCKING_NAMES) or any(value is asyncio.run for value in values)
    if waits_for_coroutine:
        return False
    calls_coroutine_function = any(
        type(value) is FunctionType and inspect.iscoroutinefunction(value) for value in values
    )
    return _defines_coroutine(code) or calls_coroutine_function or "get_event_loop" in names


def _resolve_names(function: Callable[..., Any], names: set[str], owner: type) -> list[object]:
    """Return the objects that a function's names and attributes may refer to, without running any of its code."""
    # "asyncio" is included because the function may import it in its body.
    scope = {"asyncio": asyncio, **function.__globals__, **inspect.getclosurevars(function).nonlocals}
    values = [scope.get(name) for name in names]
    # An attribute's instruction follows that of its object. Look it up in that module or class, so that time.sleep
    # is not taken for asyncio.sleep. Any other attribute may be a method of the middleware itself.
    arguments = (str(instruction.argval) for instruction in dis.get_instructions(function.__code__))
    for object_name, attribute in pairwise(arguments):
        namespace = scope.get(object_name)
        if not issubclass(type(namespace), type | ModuleType):
            namespace = owner
        values.append(inspect.getattr_static(namespace, attribute, None))
    return values


def _defines_coroutine(code: CodeType) -> bool:
    """Return whether a function is an ``async def``, or has one directly inside it."""
    inner = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return any(block.co_flags & inspect.CO_COROUTINE for block in (code, *inner))
