"""Call a job's function, and decide how it ends if it was cancelled."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from django_belay._compat.lazy_imports import LAZY_IMPORT
from django_belay.engine.caller.sequences import get_caller
from django_belay.engine.contexts.async_context import get_async_context
from django_belay.engine.contexts.sync_context import get_context
from django_belay.engine.durable.cleanup.cleanup_code import load_steps
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Cancel
from django_belay.records.schedule import with_schedule


def call(job_run: DurableRun, function: Callable[[], Any]) -> Any:
    _begin(job_run)
    try:
        value = function()
    except BaseException as error:
        if not _is_affected(job_run, error) or _finish(job_run, error):
            raise
        return None
    if _is_affected(job_run, None):
        _finish(job_run, None)
        return None
    return value


async def call_async(job_run: DurableRun, function: Callable[[], Awaitable[Any]]) -> Any:
    _begin(job_run)
    try:
        try:
            value = await function()
        finally:
            if job_run.has_calls:
                _withdraw_cancellation(job_run)
    except BaseException as error:
        if not _is_affected(job_run, error) or await _finish_async(job_run, error):
            raise
        return None
    if _is_affected(job_run, None):
        await _finish_async(job_run, None)
        return None
    return value


def _withdraw_cancellation(job_run: DurableRun) -> None:
    """Keep the cancellation that has unwound the job's function from reaching the code that ends the run.

    It is still pending if the function did not await again, or if it left a ``TaskGroup`` that had errors,
    which cancels its task a second time.
    """
    was_unwound = job_run.calls.stop is not None or job_run.run.cancel_stage
    if not was_unwound or job_run.run.is_interrupted:
        return
    task = job_run.root.owner
    # The garbage collector closes an abandoned coroutine outside its task.
    if task is not get_caller() or not isinstance(task, asyncio.Task) or not task.cancelling():
        return
    while task.cancelling():
        task.uncancel()


def _begin(job_run: DurableRun) -> None:
    """Give a cleanup job's code the cancelled job's identity, and a continuation's code its schedule."""
    if LAZY_IMPORT:
        load_steps(job_run.run.definition.function)
    if job_run.has_calls:
        job_run.calls.check_stop()
        if job_run.job is not job_run.run.job:
            for context in (get_context(job_run), get_async_context(job_run)):
                context.job, context.id, context.kind = job_run.job, job_run.job.id, job_run.job.kind
    if job_run.sees_schedule:
        context = get_context(job_run)
        context.job = get_async_context(job_run).job = with_schedule(context.job)


def _is_affected(job_run: DurableRun, error: BaseException | None) -> bool:
    """Return whether ``_finish()`` must decide how the run ends."""
    if not job_run.has_calls or job_run.run.is_interrupted or job_run.steps.is_read_only:
        return False
    cleanup = job_run.calls.cleanup
    return cleanup.is_cleanup_job or cleanup.is_delivered or bool(cleanup.refused) or _is_cancel(error)


def _is_cancel(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancel, error.exceptions))
    return isinstance(error, Cancel)


async def _finish_async(job_run: DurableRun, error: BaseException | None) -> bool:
    """Let the other tasks unwind first, since ``gather()`` does not wait for them."""
    calls = job_run.calls
    own = asyncio.current_task()
    while not calls.stop:
        unwinding = {task for task in calls.cleanup.tasks - {own} if not task.done()}
        if not unwinding:
            break
        await asyncio.wait(unwinding)
    return await job_run.coordinator.call(partial(_finish, job_run, error))


def _finish(job_run: DurableRun, error: BaseException | None) -> bool:
    """Return true to raise ``error`` or false to succeed, or raise the exception that ends the run instead."""
    cleanup, job = job_run.calls.cleanup, job_run.run.job
    if job_run.calls.stop is not None:
        cleanup.finish(is_done=False)
        return True
    is_done = error is None or _is_cancel(error) or isinstance(error, asyncio.CancelledError)
    if cleanup.is_cleanup_job:
        cleanup.check_abandoned()
        if isinstance(error, BaseExceptionGroup):
            # With a Cancel in it, the group would cancel the cleanup job instead of retrying it.
            other_errors = error.split(Cancel)[1]
            if other_errors:
                raise other_errors
        return not is_done
    cleanup.finish(is_done=is_done)
    if is_done and not _is_cancel(error):
        raise Cancel(cleanup.reason)
    if cleanup.has_started and isinstance(error, Exception):
        message = "The cleanup of job %s raised %s; a cleanup job will continue it."
        worker_log.warning(message, job.id, type(error).__name__, extra=job_log_fields(job))
        raise Cancel(cleanup.reason) from error
    return True
