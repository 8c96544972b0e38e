"""Middleware around the call of a job."""

import inspect
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async

from django_belay.engine.contexts.sync_context import CallNext, JobContext, Middleware
from django_belay.engine.telemetry import job_log_fields, worker_log


def with_middleware(
    call: Callable[[JobContext], Any], middleware: tuple[Middleware, ...]
) -> Callable[[JobContext], Any]:
    """Wrap a synchronous job in middleware, with the first entry outermost."""
    for handler in reversed(middleware):
        call = partial(_handle_sync_job, handler, call)
    return call


def call_async_job(call: CallNext, middleware: tuple[Middleware, ...], context: JobContext) -> Awaitable[Any]:
    """Return a coroutine that runs an async job inside its middleware.

    Synchronous middleware runs in the thread of the job's ORM calls and waits for the job, so that its
    ``with`` blocks and thread-local state apply to the job.
    """
    for handler in reversed(middleware):
        call = partial(_handle_on_loop if is_async_capable(handler) else _handle_in_thread, handler, call)
    return _resolve(call, context)


def is_async_capable(handler: Middleware) -> bool:
    """Return whether middleware expects ``call_next`` to return an awaitable for an async job."""
    if hasattr(handler, "async_capable"):
        return bool(handler.async_capable)
    if isinstance(handler, partial):
        return is_async_capable(handler.func)
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def _handle_sync_job(handler: Middleware, call_next: CallNext, context: JobContext) -> Any:
    results: list[Any] = []

    def call_and_keep(context: JobContext) -> Any:
        results.append(call_next(context))
        return results[-1]

    value = handler(context, call_and_keep)
    if not inspect.isawaitable(value):
        return value
    if results:
        return _keep_result(handler, context, value, results[-1])
    _discard(value)
    raise TypeError(  # Unlike ConfigurationError, it is retried, so the job survives until the fix.
        f"Middleware {_get_name(handler)} returned an awaitable for the synchronous job {context.kind}. "
        "Make it a plain function that returns an awaitable only if call_next() returns one."
    )


def _handle_on_loop(handler: Middleware, call_next: CallNext, context: JobContext) -> Any:
    return handler(context, call_next)


async def _handle_in_thread(handler: Middleware, call_next: CallNext, context: JobContext) -> Any:
    loop_thread = threading.get_ident()
    results: list[Any] = []

    def wait_for_next(context: JobContext) -> Any:
        if threading.get_ident() == loop_thread:  # The middleware returned a coroutine that calls this.
            return call_next(context)
        results.append(async_to_sync(_resolve)(call_next, context))
        return results[-1]

    value = await sync_to_async(handler)(context, wait_for_next)
    if not (results and inspect.isawaitable(value)):
        return value
    try:
        return await value
    except TypeError:  # As when it awaits the job's result.
        return _keep_result(handler, context, value, results[-1])


def _keep_result(handler: Middleware, context: JobContext, awaitable: Awaitable[Any], result: Any) -> Any:
    """Return the job's result instead of the middleware's awaitable. An error would run the finished job again."""
    if awaitable is not result:
        _discard(awaitable)
        worker_log.error(
            "Middleware %s returned an awaitable after job %s had finished, so the job keeps its own result. "
            "Set async_capable = True on the middleware, and return an awaitable only if call_next() returns one.",
            _get_name(handler),
            context.id,
            extra=job_log_fields(context.job),
        )
    return result


def _discard(awaitable: Awaitable[Any]) -> None:
    if inspect.iscoroutine(awaitable):
        awaitable.close()


def _get_name(handler: Middleware) -> str:
    if isinstance(handler, partial):
        return _get_name(handler.func)
    named = handler if inspect.isroutine(handler) else type(handler)
    return f"{named.__module__}.{named.__qualname__}"


async def _resolve(call: CallNext, context: JobContext) -> Any:
    value = call(context)
    while value is not None and inspect.isawaitable(value):  # The test for None is much faster.
        value = await value
    return value
