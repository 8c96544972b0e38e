"""Tasks of django.tasks as jobs: what the registry holds of them, and how they run.

A task is known once its ``@task`` has been executed. Nothing is imported by a name that a
row holds.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django_belay import conf
from django_belay._api.run_signals import task_listeners
from django_belay._api.timezones import as_projects
from django_belay.contract import envelope
from django_belay.contract.envelope import EnvelopeError
from django_belay.contract.inputs import InputCodec
from django_belay.contract.inputs.signatures import read_signature
from django_belay.contract.job import Job, Step
from django_belay.contract.names import ATTEMPT_STEP
from django_belay.contract.state import State, is_terminal
from django_belay.db import storage_for_client
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.execution.runner import snooze_for_newer_code
from django_belay.exceptions import StorageError
from django_belay.registry import JobDefinition, JobOptions, registry
from django_belay.storage.base import NewStep
from django_belay.tasks_backend._compat import (
    AnyResult,
    AnyTask,
    BaseTaskBackend,
    TaskContext,
    task_backends,
    task_signals,
    to_json,
)
from django_belay.tasks_backend._result import amend, result_of, status_of, worker_id

_tasks: dict[str, AnyTask] = {}
_thread = threading.local()


@dataclass(frozen=True, slots=True, kw_only=True)
class BelayTaskContext(TaskContext):  # type: ignore[type-arg, misc]  # stubs: generic, not frozen
    """Django's context of a task, and the job's own: ``context.job.step(…)``, ``context.job.emit(…)``."""

    job: JobContext


class UnstorableResult(EnvelopeError, TypeError):
    """A task returned what JSON cannot carry; another attempt would, too."""


def register(task: AnyTask, options: JobOptions) -> JobDefinition:
    """The definition of a task's function under its dotted path; the first task of a function makes it.

    Raises:
        ConfigurationError: The path is the kind of another job.
    """
    path = task.module_path
    known = _tasks.get(path)
    if known is None or known.func is not task.func:
        function = _function_of(task)
        registry.register(
            JobDefinition(
                kind=path, function=function, codec=InputCodec.for_function(function), options=options
            )
        )
        _tasks[path] = task
        task_listeners[path] = _task_finished
    return registry.get(path)


def find_task(kind: str) -> AnyTask | None:
    """The task that was registered under a kind."""
    return _tasks.get(kind)


def _function_of(task: AnyTask) -> Callable[..., Any]:
    def run_task(ctx, args=(), kwargs=None):  # type: ignore[no-untyped-def]  # its signature is the input's form
        return _run(task, ctx, args, kwargs or {})

    # Not functools.wraps: the input's form would be taken from the task's function.
    run_task.__module__ = task.func.__module__
    run_task.__name__ = task.func.__name__
    run_task.__qualname__ = task.func.__qualname__
    run_task.__doc__ = task.func.__doc__
    run_task.task = task  # type: ignore[attr-defined]
    return run_task


# -- in a worker -------------------------------------------------------------------


def _run(task: AnyTask, ctx: JobContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    result = _running_result(task, ctx)
    _thread.result = result
    for signal in task_signals("task_started"):
        signal.send_robust(sender=type(_backend(result.backend)), task_result=result)
    leading = (BelayTaskContext(task_result=result, job=ctx),) if task.takes_context else ()
    try:
        value = task.call(*leading, *args, **kwargs)  # runs a coroutine to its end
    except TypeError:
        # Checked only now, because a decorator may consume arguments that the signature lacks.
        try:
            read_signature(task.func).bind_partial(*leading, *args, **kwargs)
        except TypeError as error:
            snooze_for_newer_code(ctx._services, ctx.job, error)
        raise
    try:
        return to_json(value)
    except (TypeError, ValueError) as error:
        raise UnstorableResult(f"the task returned what JSON cannot carry: {error}") from error


def _running_result(task: AnyTask, ctx: JobContext) -> AnyResult:
    with ctx._run.engine():
        steps = _note_attempt(ctx)
    return result_of(ctx.job, task, steps=steps)


def _note_attempt(ctx: JobContext) -> list[Step]:
    """Journal which worker has this attempt; the journal, where there were others before."""
    storage = ctx._services.storage
    now = ctx._services.clock.now()
    name = f"{ATTEMPT_STEP}{ctx.attempt}"
    value = envelope.encode({"worker": worker_id(ctx.job.leased_by or "")})
    try:
        storage.put_step(ctx.id, NewStep(name=name, value=value), now=now)
        return storage.get_steps(ctx.id) if ctx.attempt > 1 else []
    except StorageError as error:
        ctx.log.warning("its attempt is not noted, and will have no worker id: %s", error)
        return []


# -- ends ---------------------------------------------------------------------------


def _task_finished(job: Job, state: State, value: bytes | None) -> None:
    """Send ``task_finished`` if the stored state is terminal."""
    result: AnyResult | None = getattr(_thread, "result", None)
    _thread.result = None
    if not is_terminal(state):
        return
    if state == "succeeded" and result is not None and result.id == str(job.id):
        # The common case needs no query: a success adds no error and no attempt.
        amend(result, _return_value=envelope.decode(value), finished_at=as_projects(conf.clock().now()))
    else:
        storage = storage_for_client().storage
        row = job if job.state == state else storage.get_job(job.id)
        result = result_of(row, _tasks[job.kind], steps=storage.get_steps(job.id) if row.attempt else ())
    amend(result, status=status_of(state))
    for signal in task_signals("task_finished"):
        signal.send_robust(sender=type(_backend(result.backend)), task_result=result)


def _backend(alias: str) -> BaseTaskBackend:
    """The backend that a task was enqueued through; the worker's settings may know it no more."""
    from django_belay.tasks_backend import BelayBackend

    try:
        backend = task_backends[alias]
    except Exception:  # an alias that is gone, in each version's own exception
        return BelayBackend(alias, {})
    return backend
