"""Register ``django.tasks`` tasks as jobs and run them in workers."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from asgiref.sync import async_to_sync
from django.apps import apps

from django_belay import conf
from django_belay._api.boundary import running
from django_belay._api.outcome_signals import task_listeners
from django_belay._api.timezones import to_project_time
from django_belay._compat.django import set_return_value
from django_belay.conf.exception_paths import find_paths
from django_belay.contract import envelope
from django_belay.contract.envelope import EnvelopeError
from django_belay.contract.job import Job, Step
from django_belay.contract.state import State, is_terminal
from django_belay.db import storage_for_client
from django_belay.engine.contexts.sync_context import JobContext, get_job_run
from django_belay.exceptions import StorageError
from django_belay.inputs.signatures import read_signature
from django_belay.inputs.tasks import TaskCodec
from django_belay.records.encrypted_data import read_result
from django_belay.records.reserved import ATTEMPT_STEP
from django_belay.registry import JobDefinition, JobOptions, registry
from django_belay.storage.base import NewStep
from django_belay.tasks_backend._compat import AnyResult, AnyTask, TaskContext, task_signals, to_json
from django_belay.tasks_backend._result import (
    META_BACKEND,
    build_task_result,
    to_task_status,
    update_result,
    worker_id,
)
from django_belay.tasks_backend._retries import make_errors_final

if TYPE_CHECKING:
    from django_belay.engine.durable.durable_run import DurableRun

#: Returns the sender of task signals, which is the backend class, for a ``TASKS`` alias.
GetSender = Callable[[str], type]


class RunConfig(NamedTuple):
    """How a backend runs a task."""

    options: JobOptions
    uses_worker_loop: bool


#: Returns how a ``TASKS`` alias runs a task, or ``None`` if it is not a valid ``BelayBackend``.
ReadConfig = Callable[[AnyTask, str], RunConfig | None]

_tasks: dict[str, AnyTask] = {}
_current_result: ContextVar[AnyResult | None] = ContextVar("belay_task_result", default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class BelayTaskContext(TaskContext):  # type: ignore[type-arg, misc]  # stubs: generic, not frozen
    """A ``TaskContext`` whose ``job`` attribute is the ``JobContext``, as in ``context.job.step()``."""

    job: JobContext


class UnstorableResult(EnvelopeError, TypeError):
    """A task's return value is not JSON-serializable. The task is not retried."""


def register(task: AnyTask, alias: str, config: RunConfig, get_sender: GetSender, read: ReadConfig) -> None:
    """Register a task's function under its dotted path, unless the function is already registered.

    ``config`` is that of the backend ``alias``. A job that ``using()`` sent to another one gets that from ``read``.
    """
    path = task.module_path
    existing = _tasks.get(path)
    if existing is not None and existing.func is task.func:
        return

    def for_job(job: Job) -> JobDefinition:
        own = job.meta.get(META_BACKEND) if isinstance(job.meta, dict) else None
        other = read(task, own) if isinstance(own, str) and own != alias else None
        if other is None:
            return definition
        return replace(definition, options=other.options, uses_worker_loop=other.uses_worker_loop)

    function = _make_job_function(task, get_sender)
    definition = JobDefinition(
        kind=path,
        function=function,
        codec=TaskCodec.for_function(function),
        options=config.options,
        uses_worker_loop=config.uses_worker_loop,
        for_job=for_job,
    )
    registry.register(definition)
    _tasks[path] = task
    task_listeners[path] = partial(_task_finished, get_sender)


def find_defined(kind: str) -> AnyTask | None:
    """Return any backend's task with this path, from its function's module or a ``tasks`` module. Import nothing."""
    bases = (sys.modules.get("django.tasks.base"), sys.modules.get("django_tasks.base"))
    classes = tuple(base.Task for base in bases if base and hasattr(base, "Task"))
    for name in (kind.rpartition(".")[0], *(f"{app.name}.tasks" for app in apps.get_app_configs())):
        for value in list(getattr(sys.modules.get(name), "__dict__", {}).values()):
            # isinstance() would evaluate a lazy object.
            if issubclass(type(value), classes) and value.module_path == kind:
                return cast(AnyTask, value)
    return None


def find_task(kind: str) -> AnyTask | None:
    return _tasks.get(kind) if kind in registry else None  # The lookup registers another backend's task.


def _make_job_function(task: AnyTask, get_sender: GetSender) -> Callable[..., Any]:
    def run_task(ctx, args=(), kwargs=None):  # type: ignore[no-untyped-def]  # Defines the input format.
        return _run(task, get_sender, ctx, args, kwargs or {})

    # With functools.wraps(), the input codec would use the signature of the task's function.
    run_task.__module__ = task.func.__module__
    run_task.__name__ = task.func.__name__
    run_task.__qualname__ = task.func.__qualname__
    run_task.__doc__ = task.func.__doc__
    run_task.task = task  # type: ignore[attr-defined]
    return run_task


def _run(
    task: AnyTask, get_sender: GetSender, ctx: JobContext, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    job_run = get_job_run(ctx)
    for path in find_paths(job_run.run.definition.options):
        path.load()  # Report an invalid path even if no system check has run, as in drain().
    with job_run.run.engine():
        steps = _record_attempt(ctx)
    result = build_task_result(ctx.job, task, steps=steps)
    _current_result.set(result)
    for signal in task_signals("task_started"):
        signal.send_robust(sender=get_sender(result.backend), task_result=result)
    make_errors_final(job_run.run, job_run.services.options.max_attempts)
    leading = (BelayTaskContext(task_result=result, job=ctx),) if task.takes_context else ()
    try:
        if job_run.run.definition.uses_worker_loop:
            value = async_to_sync(_await_task)(job_run, partial(task.acall, *leading, *args, **kwargs))
        else:
            value = task.call(*leading, *args, **kwargs)  # An async task gets a new event loop.
    except TypeError as raised:
        # Checked only now, because a decorator may consume arguments that the signature lacks.
        try:
            read_signature(task.func).bind_partial(*leading, *args, **kwargs)
        except TypeError as error:
            running.snooze_for_newer_code(job_run.services, ctx.job, error)
            running.note_rejected_input(job_run, raised)
        raise
    try:
        return to_json(value)
    except (TypeError, ValueError) as error:
        raise UnstorableResult(
            f"The task's return value is not JSON-serializable: {error}. Return JSON values only."
        ) from error


async def _await_task(job_run: DurableRun, function: Callable[[], Awaitable[Any]]) -> Any:
    """Await a task in a loop that outlives it. The background tasks of a shared client keep running."""
    job_run.run.check()  # An earlier interrupt had no coroutine to cancel.
    try:
        return await function()
    finally:
        if job_run.has_calls:
            await job_run.coordinator.cancel_other_tasks()


def _record_attempt(ctx: JobContext) -> list[Step]:
    """Record this attempt's worker as a step. Return the step history if there were earlier attempts."""
    storage = get_job_run(ctx).services.storage
    now = get_job_run(ctx).services.clock.now()
    name = f"{ATTEMPT_STEP}{ctx.attempt}"
    value = envelope.encode({"worker": worker_id(ctx.job.leased_by or "")})
    try:
        storage.put_step(ctx.id, NewStep(name=name, value=value), now=now)
        return storage.get_steps(ctx.id) if ctx.attempt > 1 else []
    except StorageError as error:
        ctx.log.warning("Could not record the worker ID of this attempt: %s", error)
        return []


def _task_finished(get_sender: GetSender, job: Job, state: State, value: bytes | None) -> None:
    """Send ``task_finished`` if the stored state is terminal."""
    result = _current_result.get()
    _current_result.set(None)
    if not is_terminal(state):
        return
    if state == "succeeded" and result is not None and result.id == str(job.id):
        # The common case needs no query: a success adds no error and no attempt.
        set_return_value(result, read_result(value, conf.get().encryption_keys))
        update_result(result, finished_at=to_project_time(conf.clock().now()))
    else:
        storage = storage_for_client().storage.pinned_to([job])
        row = job if job.state == state else storage.get_job(job.id)
        result = build_task_result(
            row, _tasks[job.kind], steps=storage.get_steps(job.id) if row.attempt else ()
        )
    update_result(result, status=to_task_status(state))
    for signal in task_signals("task_finished"):
        signal.send_robust(sender=get_sender(result.backend), task_result=result)
