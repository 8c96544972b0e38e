"""Middleware around the call of a job."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async

from django_belay.engine.contexts.sync_context import CallNext, JobContext, Middleware
from django_belay.engine.durable.concurrency.blocking import call_for_future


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


def is_async_capable(handler: Middleware) -> bool:
    """Return whether middleware expects ``call_next`` to return an awaitable for an async job."""
    if hasattr(handler, "async_capable"):
        return bool(handler.async_capable)
    if isinstance(handler, partial):
        return is_async_capable(handler.func)
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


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
