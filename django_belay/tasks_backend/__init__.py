"""A ``django.tasks`` backend that runs tasks as jobs.

Set ``TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}`` to use it. This module
imports no models, because ``@task`` creates the backend at import time.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from functools import cache
from typing import Any, Self

from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.conf import settings
from django.core import checks

from django_belay import client, conf
from django_belay._api import enqueue
from django_belay._api.options import merge_options
from django_belay._api.timezones import to_project_time
from django_belay.conf import exception_paths
from django_belay.contract.job import JSON
from django_belay.contract.money import Budget
from django_belay.exceptions import ConfigurationError, JobNotFound
from django_belay.parsing.durations import Duration
from django_belay.registry import BackoffOption, JobOptions, Serial, Shared, Unique, registry
from django_belay.storage.base import Inserted
from django_belay.tasks_backend._compat import (
    AnyResult,
    AnyTask,
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultMismatch,
    TaskResultStatus,
    check_backport_version,
    task_backends,
    task_exception,
    task_signals,
    to_json,
)
from django_belay.tasks_backend._result import (
    META_BACKEND,
    build_task_result,
    flip_priority,
    to_task_status,
    update_result,
)
from django_belay.tasks_backend._retries import note_retries
from django_belay.tasks_backend._run import (
    BelayTaskContext,
    RunConfig,
    UnstorableResult,
    find_defined,
    find_task,
    register,
)
from django_belay.utils.log import get_logger

__all__ = ["BelayBackend", "BelayTask", "BelayTaskContext", "UnstorableResult"]

logger = get_logger("django_belay.client")

#: Options of ``@task`` and ``.using()`` that are stored with each job.
ROW_OPTIONS = ("max_attempts", "unique", "serial", "budget", "meta", "partition_key", "deadline", "encrypted")

#: Options of ``@task`` that workers read from the task's definition.
CODE_OPTIONS = ("retry_for", "backoff", "retry_on", "give_up_on", "timeout", "expires", "on_failure")

#: Options for which ``TASKS[alias]["OPTIONS"]`` can set a default.
BACKEND_OPTIONS = (
    "max_attempts",
    "retry_for",
    "backoff",
    "retry_on",
    "give_up_on",
    "timeout",
    "expires",
    "encrypted",
)

_ALL_OPTIONS = (*BACKEND_OPTIONS, "worker_loop")
_DJANGO_OPTIONS = ("priority", "queue_name", "run_after", "backend")
_ID = re.compile(r"[1-9][0-9]{0,18}")


@dataclass(frozen=True, slots=True, kw_only=True)
class BelayTask(Task):  # type: ignore[type-arg]  # Generic only in the stubs.
    """A task that also accepts options of ``@job``. Defaults come from ``OPTIONS``, then from ``BELAY``."""

    # Some values are unhashable, so these fields are compared but not hashed.
    max_attempts: int | None = field(default=None, hash=False)
    unique: bool | str | Shared | Unique | None = field(default=None, hash=False)
    serial: bool | str | Callable[..., str] | Shared | Serial | None = field(default=None, hash=False)
    budget: Budget | None = field(default=None, hash=False)
    meta: Mapping[str, JSON] | None = field(default=None, hash=False)
    partition_key: str | None = field(default=None, hash=False)
    deadline: datetime | Duration | None = field(default=None, hash=False)
    encrypted: bool | None = field(default=None, hash=False)
    retry_for: Duration | None = field(default=None, hash=False)
    backoff: BackoffOption | None = field(default=None, hash=False)
    retry_on: type[BaseException] | Sequence[type[BaseException]] | None = field(default=None, hash=False)
    give_up_on: type[BaseException] | Sequence[type[BaseException]] | None = field(default=None, hash=False)
    timeout: Duration | None = field(default=None, hash=False)
    expires: Duration | None = field(default=None, hash=False)
    on_failure: str | None = field(default=None, hash=False)

    def __new__(cls, *args: Any, **options: Any) -> Self:
        if "enqueue_on_commit" in options:  # Always passed by @task of django-tasks before 0.10.
            check_backport_version()
        return object.__new__(cls)

    def get_result(self, result_id: str) -> AnyResult:
        """Return a result of this task, or raise ``TaskResultMismatch`` if it belongs to another."""
        try:
            return Task.get_result(self, result_id)
        except TaskResultMismatch as error:
            raise task_exception(TaskResultMismatch, str(error)) from None

    async def aget_result(self, result_id: str) -> AnyResult:
        """Async variant of ``get_result()``."""
        try:
            return await Task.aget_result(self, result_id)
        except TaskResultMismatch as error:
            raise task_exception(TaskResultMismatch, str(error)) from None

    def using(self, **options: Any) -> BelayTask:
        """Return a copy of the task with different options.

        This accepts Django's options, and ``max_attempts``, ``unique``, ``serial``, ``budget``, ``meta``,
        ``partition_key``, ``deadline`` and ``encrypted``. Any other option raises ``TypeError``.
        """
        for name in options:
            if name not in (*_DJANGO_OPTIONS, *ROW_OPTIONS):
                hint = " Set it in @task." if name in CODE_OPTIONS else ""
                raise TypeError(f"{self.module_path}.using() does not accept the option {name!r}.{hint}")
        if self.meta and isinstance(options.get("meta"), Mapping):
            options["meta"] = {**self.meta, **options["meta"]}
        return replace(self, **{name: value for name, value in options.items() if value is not None})


class BelayBackend(BaseTaskBackend):
    """Stores tasks as jobs in the storage backend that ``BELAY`` configures.

    The job's kind is the task's dotted path, and its input is ``{"args": [...], "kwargs": {...}}``.
    ``OPTIONS`` can set the default ``max_attempts``, ``retry_for``, ``backoff``, ``retry_on``, ``give_up_on``,
    ``timeout``, ``expires`` and ``encrypted``. It accepts dotted paths in place of exception classes.
    With ``"worker_loop": True``, async tasks run in the worker's event loop instead of a new one each.
    """

    task_class = BelayTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def validate_task(self, task: AnyTask) -> None:
        """Validate a task and register its function as a job. Raise ``InvalidTask`` if it is invalid."""
        if apps.ready:
            _log_missing_app()
        try:
            super().validate_task(task)
            register(task, self.alias, self._config(task), _get_backend_class, _read_config)
        except (ConfigurationError, InvalidTask) as error:
            raise task_exception(InvalidTask, str(error)) from error

    def enqueue(  # type: ignore[override]  # No call can bind the stub's type parameters.
        self, task: AnyTask, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> AnyResult:
        """Enqueue a task in the current transaction and return its ``TaskResult``.

        If the task's unique key is in use, the result refers to the existing job.

        Raises:
            InvalidTask: The task is invalid for this backend.
            TypeError: An argument is not JSON-serializable.
            EnqueueError: The arguments are too large or cannot be stored.
        """
        self.validate_task(task)
        arguments: dict[str, Any] = {"args": to_json(list(args)), "kwargs": to_json(dict(kwargs))}
        now = conf.clock().now()
        options = self._options(task)
        definition, meta = registry.get(task.module_path), {**options.meta, META_BACKEND: self.alias}
        job = enqueue.JobBuilder(definition, replace(options, meta=meta), now).make((), arguments)

        @cache  # The signal's receivers and the caller get the same object.
        def result(job_id: int) -> AnyResult:
            return TaskResult(
                task=task,
                id=str(job_id),
                status=TaskResultStatus.READY,
                enqueued_at=to_project_time(now),
                started_at=None,
                finished_at=None,
                last_attempted_at=None,
                **arguments,
                backend=self.alias,
                errors=[],
                worker_ids=[],
            )

        def find_existing(holder: Inserted) -> AnyResult:
            try:
                return self.get_result(str(holder.job_id))
            except TaskResultDoesNotExist:  # The job is not a task, or only its key has been kept.
                return replace(result(holder.job_id), status=to_task_status(holder.state))

        returned: list[AnyResult] = []

        def send_signals(inserted: Sequence[Inserted]) -> None:
            if not inserted[0].duplicate:
                for signal in task_signals("task_enqueued"):
                    signal.send(sender=type(self), task_result=result(inserted[0].job_id))
            elif returned:  # The journal backend detects duplicates only after the commit.
                existing = find_existing(inserted[0])
                update_result(returned[0], **{f.name: getattr(existing, f.name) for f in fields(existing)})
            enqueue.send_job_enqueued([job], inserted)

        (row,) = enqueue.insert_many([job], now, then=send_signals).results
        returned.append(find_existing(row) if row.duplicate else result(row.job_id))
        return returned[0]

    def get_result(self, result_id: str) -> AnyResult:
        """Return a task's current result.

        Raises:
            TaskResultDoesNotExist: The job does not exist or is not a registered task.
        """
        row = _find_row(result_id)
        task = find_task(row.kind)
        if task is None:
            raise task_exception(
                TaskResultDoesNotExist, f"Job {row.id} has kind {row.kind!r}, which is not a registered task."
            )
        return build_task_result(row, task, steps=client.get_steps(row.id) if row.attempt else ())

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Run the system checks for this backend's entry in ``TASKS``."""
        return [*super().check(**kwargs), *_check_app(), *self._check_options(), *self._check_queues()]

    def _config(self, task: AnyTask) -> RunConfig:
        return RunConfig(self._options(task), self._uses_worker_loop() and iscoroutinefunction(task.func))

    def _options(self, task: AnyTask) -> JobOptions:
        """Return the job options for a task, with the backend's options as defaults."""
        options = {name: getattr(task, name, None) for name in (*ROW_OPTIONS, *CODE_OPTIONS)}
        options = {name: value for name, value in options.items() if value is not None}
        options |= {
            "queue": task.queue_name,
            "priority": flip_priority(int(task.priority)),
            "run_after": task.run_after,
        }
        where, allowed = f"Task {task.module_path}", (*options, *ROW_OPTIONS)
        return note_retries(merge_options(self._defaults(), options, where=where, allowed=allowed))

    def _defaults(self) -> JobOptions:
        where = f'TASKS["{self.alias}"]["OPTIONS"]'
        options = {name: value for name, value in self.options.items() if name != "worker_loop"}
        for name in options.keys() & exception_paths.OPTIONS:
            options[name] = exception_paths.replace_paths(f'{where}["{name}"]', options[name])
        return merge_options(JobOptions(), options, where=where, allowed=_ALL_OPTIONS)

    def _uses_worker_loop(self) -> bool:
        value = self.options.get("worker_loop", False)
        if not isinstance(value, bool):
            raise ConfigurationError(
                f'TASKS["{self.alias}"]["OPTIONS"]: worker_loop must be True or False, got {value!r}.'
            )
        return value

    def _check_options(self) -> Iterator[checks.CheckMessage]:
        try:
            self._defaults()
            self._uses_worker_loop()
        except ConfigurationError as error:
            yield checks.Error(
                str(error), hint=f"Valid options are {', '.join(_ALL_OPTIONS)}.", id="belay.E019"
            )

    def _check_queues(self) -> Iterator[checks.CheckMessage]:
        config, _ = conf.read(getattr(settings, "BELAY", {}))
        for queue in sorted(self.queues - set(config.queues)):
            yield checks.Warning(
                f'Queue {queue!r} is in TASKS["{self.alias}"]["QUEUES"] but not in BELAY["QUEUES"].',
                hint=f'Add it to BELAY["QUEUES"], or run a worker with --queue {queue}.',
                id="belay.W005",
            )


def adopt_task(kind: str) -> None:
    """Register a task of another backend, which ``using(backend=...)`` may have enqueued in another process."""
    if (task := find_defined(kind)) is None:
        return
    for alias in task_backends:
        if config := _read_config(task, alias):
            register(task, alias, config, _get_backend_class, _read_config)
            return


def _read_config(task: AnyTask, alias: str) -> RunConfig | None:
    with suppress(Exception):  # The alias may have been removed. The system checks report invalid options.
        if isinstance(backend := task_backends[alias], BelayBackend):
            return backend._config(task)
    return None


def _check_app() -> Iterator[checks.CheckMessage]:
    if not apps.is_installed("django_belay"):
        yield checks.Warning(
            'TASKS uses BelayBackend, but "django_belay" is not in INSTALLED_APPS, so this project has no '
            "worker command and does not create the tables for jobs.",
            hint='Add "django_belay" to INSTALLED_APPS, and run "manage.py migrate".',
            id="belay.W049",
        )


@cache
def _log_missing_app() -> None:
    """Log ``belay.W049`` once. Django skips that check unless ``django.tasks`` is imported before it starts."""
    for message in _check_app():
        if not message.is_silenced():
            logger.warning("%s %s (%s)", message.msg, message.hint, message.id)


def _get_backend_class(alias: str) -> type[BaseTaskBackend]:
    try:
        return type(task_backends[alias])
    except Exception:  # The alias was removed from TASKS. The exception class varies between versions.
        return BelayBackend


def _find_row(result_id: str) -> Any:
    if not _ID.fullmatch(str(result_id)) or int(result_id) >= 2**63:
        raise task_exception(TaskResultDoesNotExist, result_id)
    try:
        return client.get_row(int(result_id))
    except JobNotFound:
        raise task_exception(TaskResultDoesNotExist, result_id) from None
