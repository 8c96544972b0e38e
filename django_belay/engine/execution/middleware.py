"""Middleware around the call of a job."""

from __future__ import annotations

import asyncio
import dis
import inspect
import threading
from collections.abc import Awaitable, Callable
from functools import cache, partial
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Literal

from asgiref.sync import async_to_sync, sync_to_async

from django_belay.engine.durable.concurrency.blocking import call_for_future
from django_belay.engine.options import CallNext, Middleware

if TYPE_CHECKING:
    from django_belay.engine.durable.context.sync_context import JobContext

_AWAITABLE_NAMES = {"isawaitable", "iscoroutine", "isfuture", "current_task", "get_running_loop"}
_LOOP_FUNCTIONS = (asyncio.create_task, asyncio.ensure_future, asyncio.gather, asyncio.shield, asyncio.Task)
_BLOCKING_NAMES = {"async_to_sync", "run_coroutine_threadsafe", "run_until_complete"}


def with_middleware(
    call: Callable[[JobContext], Any], middleware: tuple[Middleware, ...]
) -> Callable[[JobContext], Any]:
    """Wrap ``call`` in middleware, with the first entry outermost."""
    for handler in reversed(middleware):
        call = partial(_handle, handler, call)
    return call


def _handle(handler: Middleware, call_next: Callable[[JobContext], Any], context: JobContext) -> Any:
    return handler(context, call_next)


def call_async_job(call: CallNext, middleware: tuple[Middleware, ...], context: JobContext) -> Awaitable[Any]:
    """Return a coroutine that runs an async job inside its middleware.

    Synchronous middleware runs in the thread of the job's ORM calls and waits for the job, so that its
    ``with`` blocks and thread-local state apply to the job.
    """
    for handler in reversed(middleware):
        call = partial(_handle if is_async_capable(handler) else _handle_in_thread, handler, call)
    return _resolve(call, context)


async def _handle_in_thread(handler: Middleware, call_next: CallNext, context: JobContext) -> Any:
    loop_thread = threading.get_ident()

    def wait_for_next(context: JobContext) -> Any:
        if threading.get_ident() == loop_thread:  # The middleware returned a coroutine that calls this.
            return call_next(context)
        return async_to_sync(_resolve)(call_next, context)

    return await sync_to_async(call_for_future)(handler, context, wait_for_next)


async def _resolve(call: CallNext, context: JobContext) -> Any:
    value = call(context)
    while value is not None and inspect.isawaitable(value):  # The test for None is much faster.
        value = await value
    return value


def is_async_capable(handler: Middleware) -> bool:
    """Return whether middleware expects ``call_next`` to return an awaitable for an async job."""
    return _classify(handler) is not False


def is_guessed_async(handler: Middleware) -> bool:
    """Return whether middleware is async-capable only because its code suggests so."""
    return _classify(handler) == "guessed"


def _classify(handler: Middleware) -> bool | Literal["guessed"]:
    if hasattr(handler, "async_capable"):
        return bool(handler.async_capable)
    if isinstance(handler, partial):
        return _classify(handler.func)
    owner: Any = type(getattr(handler, "__self__", handler))
    function = getattr(handler, "__func__", handler) if inspect.isroutine(handler) else owner.__call__
    return inspect.iscoroutinefunction(function) or (_handles_awaitables(function, owner) and "guessed")


@cache
def _handles_awaitables(function: Callable[..., Any], owner: type) -> bool:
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
