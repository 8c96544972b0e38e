"""Middleware around the call of a job."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from functools import cache, partial
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from asgiref.sync import async_to_sync, sync_to_async

from django_belay.engine.context.blocking import call_for_future
from django_belay.engine.options import CallNext, Middleware

if TYPE_CHECKING:
    from django_belay.engine.context.sync_context import JobContext


def with_middleware(
    call: Callable[[JobContext], Any], middleware: tuple[Middleware, ...]
) -> Callable[[JobContext], Any]:
    """Wrap ``call`` in middleware, with the first entry outermost."""
    for handler in reversed(middleware):
        call = partial(_handle, handler, call)
    return call


def _handle(handler: Middleware, call_next: Callable[[JobContext], Any], context: JobContext) -> Any:
    return handler(context, call_next)


async def call_async_job(call: CallNext, middleware: tuple[Middleware, ...], context: JobContext) -> Any:
    """Await an async job inside its middleware.

    Synchronous middleware runs in the thread of the job's ORM calls and waits for the job, so that its
    ``with`` blocks and thread-local state apply to the job.
    """
    for handler in reversed(middleware):
        call = partial(_handle if is_async_capable(handler) else _handle_in_thread, handler, call)
    return await _resolve(call, context)


async def _handle_in_thread(handler: Middleware, call_next: CallNext, context: JobContext) -> Any:
    loop_thread = threading.get_ident()

    def wait_for_next(context: JobContext) -> Any:
        if threading.get_ident() == loop_thread:  # The middleware returned a coroutine that calls this.
            return call_next(context)
        return async_to_sync(_resolve)(call_next, context)

    return await sync_to_async(call_for_future)(handler, context, wait_for_next)


async def _resolve(call: CallNext, context: JobContext) -> Any:
    value = call(context)
    while inspect.isawaitable(value):
        value = await value
    return value


def is_async_capable(handler: Middleware) -> bool:
    """Return whether middleware expects ``call_next`` to return an awaitable for an async job."""
    if hasattr(handler, "async_capable"):
        return bool(handler.async_capable)
    if isinstance(handler, partial):
        return is_async_capable(handler.func)
    instance = getattr(handler, "__self__", handler)
    owner: Any = type(instance)
    function = getattr(handler, "__func__", handler) if inspect.isroutine(handler) else owner.__call__
    return _uses_coroutines(function, owner)


@cache
def _uses_coroutines(function: Callable[..., Any], owner: type) -> bool:
    """Return whether a function is async, defines or names an async function, or tests for awaitables."""
    if inspect.iscoroutinefunction(function):
        return True
    function = inspect.unwrap(function)
    if not hasattr(function, "__code__"):
        return False
    code, closure = function.__code__, inspect.getclosurevars(function)
    codes = [code, *(constant for constant in code.co_consts if isinstance(constant, CodeType))]
    values = [*closure.globals.values(), *closure.nonlocals.values()]
    namespaces = [owner, *(value for value in values if issubclass(type(value), type | ModuleType))]
    values += [inspect.getattr_static(space, name, None) for space in namespaces for name in code.co_names]
    return (
        any(block.co_flags & inspect.CO_COROUTINE for block in codes)
        or any(type(value) is FunctionType and inspect.iscoroutinefunction(value) for value in values)
        or not {"asyncio", "isawaitable", "iscoroutine"}.isdisjoint(code.co_names)
    )
