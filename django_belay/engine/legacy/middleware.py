"""Recognize async middleware that predates the ``async_capable`` attribute."""

from __future__ import annotations

import asyncio
import dis
import inspect
from collections.abc import Callable
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

_AWAITABLE_NAMES = {"isawaitable", "iscoroutine", "isfuture", "current_task", "get_running_loop"}
_LOOP_FUNCTIONS = (asyncio.create_task, asyncio.ensure_future, asyncio.gather, asyncio.shield, asyncio.Task)
_BLOCKING_NAMES = {"async_to_sync", "run_coroutine_threadsafe", "run_until_complete"}


@cache
def handles_awaitables(function: Callable[..., Any], owner: type) -> bool:
    """Guess whether a function is written for the first release, in which ``call_next`` never waited.

    Such a function tests for an awaitable, uses the running loop, or starts a coroutine and waits for none.
    """
    function = inspect.unwrap(function)
    if not hasattr(function, "__code__"):
        return False
    code = function.__code__
    names = {*code.co_names, *code.co_freevars}
    scope = {"asyncio": asyncio, **function.__globals__, **inspect.getclosurevars(function).nonlocals}
    values = [scope.get(name) for name in names]
    # Resolve attributes in their own namespace, so that time.sleep is not taken for asyncio.sleep.
    for base, name in pairwise(str(instruction.argval) for instruction in dis.get_instructions(code)):
        is_namespace = issubclass(type(scope.get(base)), type | ModuleType)
        values.append(inspect.getattr_static(scope[base] if is_namespace else owner, name, None))
    if names & _AWAITABLE_NAMES or any(value is known for value in values for known in _LOOP_FUNCTIONS):
        return True
    if names & _BLOCKING_NAMES or any(value is asyncio.run for value in values):
        return False
    blocks = [code, *(constant for constant in code.co_consts if isinstance(constant, CodeType))]
    return (
        any(block.co_flags & inspect.CO_COROUTINE for block in blocks)
        or any(type(value) is FunctionType and inspect.iscoroutinefunction(value) for value in values)
        or "get_event_loop" in names
    )
