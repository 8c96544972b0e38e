"""The backend of ``django.tasks``: tasks are jobs.

``TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}``. Imports no
model: ``@task`` builds the backend when the decorated module is imported.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import timedelta
from functools import cache
from typing import Any, Self

from django.conf import settings
from django.core import checks

from django_belay import client, conf
from django_belay._api import enqueue as _enqueue
from django_belay._api.timezones import as_projects
from django_belay._options import merge
from django_belay.contract.job import JSON
from django_belay.contract.money import Budget
from django_belay.exceptions import ConfigurationError, JobNotFound
from django_belay.registry import BackoffOption, JobOptions, Unique, registry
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
    task_exception,
    task_signals,
    to_json,
)
from django_belay.tasks_backend._result import META_BACKEND, amend, flip_priority, result_of
from django_belay.tasks_backend._run import BelayTaskContext, UnstorableResult, find_task, register

__all__ = ["BelayBackend", "BelayTask", "BelayTaskContext", "UnstorableResult"]

#: Options of ``@task`` and ``.using()`` that travel with each job.
ROW_OPTIONS = ("max_attempts", "unique", "budget", "meta", "partition_key", "encrypted")

#: Options of ``@task`` that are read from the code when the job runs.
CODE_OPTIONS = ("backoff", "retry_on", "give_up_on", "timeout", "expires", "on_failure")

#: What ``TASKS[alias]["OPTIONS"]`` may hold: defaults for every task of the backend.
BACKEND_OPTIONS = ("max_attempts", "backoff", "timeout", "expires", "encrypted")

_OF_DJANGO = ("priority", "queue_name", "run_after", "backend")
_ID = re.compile(r"[1-9][0-9]{0,18}")


@dataclass(frozen=True, slots=True, kw_only=True)
class BelayTask(Task):  # type: ignore[type-arg]  # generic in stubs alone
    """A task with the options of a job; ``None`` is "as the backend's options or ``BELAY`` say"."""

    # Left out of the hash, since some of them have none; still compared.
    max_attempts: int | None = field(default=None, hash=False)
    unique: str | Unique | None = field(default=None, hash=False)
    budget: Budget | None = field(default=None, hash=False)
    meta: Mapping[str, JSON] | None = field(default=None, hash=False)
    partition_key: str | None = field(default=None, hash=False)
    encrypted: bool | None = field(default=None, hash=False)
    backoff: BackoffOption | None = field(default=None, hash=False)
    retry_on: type[BaseException] | Sequence[type[BaseException]] | None = field(default=None, hash=False)
    give_up_on: type[BaseException] | Sequence[type[BaseException]] | None = field(default=None, hash=False)
    timeout: float | timedelta | None = field(default=None, hash=False)
    expires: float | timedelta | None = field(default=None, hash=False)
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
        """See :meth:`get_result`."""
        try:
            return await Task.aget_result(self, result_id)
        except TaskResultMismatch as error:
            raise task_exception(TaskResultMismatch, str(error)) from None

    def using(self, **options: Any) -> BelayTask:
        """The same task with other options: Django's, and those that travel with the job."""
        for name in options:
            if name not in (*_OF_DJANGO, *ROW_OPTIONS):
                why = "is read from the code: set it in @task" if name in CODE_OPTIONS else "is not known"
                raise TypeError(f"{self.module_path}.using(): {name!r} {why}")
        return replace(self, **{name: value for name, value in options.items() if value is not None})


class BelayBackend(BaseTaskBackend):
    """Tasks of ``django.tasks`` as jobs in the storage of ``BELAY``.

    Enqueueing joins the caller's transaction. A task's dotted path is its job's kind; its
    arguments are ``{"args": […], "kwargs": {…}}``.
    """

    task_class = BelayTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def validate_task(self, task: AnyTask) -> None:
        """Refuse a task that could not run, and make its function known to workers.

        Raises:
            InvalidTask: Says what does not fit.
        """
        try:
            super().validate_task(task)
            register(task, self._options(task))
        except (ConfigurationError, InvalidTask) as error:
            raise task_exception(InvalidTask, str(error)) from error

    def enqueue(  # type: ignore[override]  # the stub has parameters that no call of it can bind
        self, task: AnyTask, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> AnyResult:
        """Enqueue in the caller's transaction: a rollback removes it, workers see it after commit.

        Returns:
            The result; of the job that is there already where ``unique`` has found one.

        Raises:
            InvalidTask: The task does not fit this backend.
            TypeError, InvalidInput, PayloadTooLarge: The arguments cannot be stored.
        """
        self.validate_task(task)
        given: dict[str, Any] = {"args": to_json(list(args)), "kwargs": to_json(dict(kwargs))}
        now = conf.clock().now()
        options = self._options(task)
        options = replace(options, meta={**options.meta, META_BACKEND: self.alias})
        job = _enqueue.CallMaker(registry.get(task.module_path), options, now).make((), given)

        @cache  # the one that the signal has is the one returned
        def result(job_id: int) -> AnyResult:
            return TaskResult(
                task=task,
                id=str(job_id),
                status=TaskResultStatus.READY,
                enqueued_at=as_projects(now),
                started_at=None,
                finished_at=None,
                last_attempted_at=None,
                **given,
                backend=self.alias,
                errors=[],
                worker_ids=[],
            )

        returned: list[AnyResult] = []

        def announce(inserted: Sequence[Inserted]) -> None:
            if not inserted[0].duplicate:
                for signal in task_signals("task_enqueued"):
                    signal.send(sender=type(self), task_result=result(inserted[0].job_id))
            elif returned:  # on the journal only the commit tells that there is another
                held = self.get_result(str(inserted[0].job_id))
                amend(returned[0], **{one.name: getattr(held, one.name) for one in fields(held)})
            _enqueue.announce([job], inserted)

        (answer,) = _enqueue.insert_many([job], now, then=announce).answers
        returned.append(self.get_result(str(answer.job_id)) if answer.duplicate else result(answer.job_id))
        return returned[0]

    def get_result(self, result_id: str) -> AnyResult:
        """The result of a task as it stands now.

        Raises:
            TaskResultDoesNotExist: No job has this id, or it is no task that this process knows.
        """
        row = _find_row(result_id)
        task = find_task(row.kind)
        if task is None:
            raise task_exception(
                TaskResultDoesNotExist,
                f"job {row.id} is of the kind {row.kind!r}, which is no task of this process",
            )
        return result_of(row, task, steps=client.get_steps(row.id) if row.attempt else ())

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """What is wrong with ``TASKS[alias]``."""
        return [*super().check(**kwargs), *self._check_options(), *self._check_queues()]

    # -- options ---------------------------------------------------------------------

    def _options(self, task: AnyTask) -> JobOptions:
        """A task's options over the backend's, as a job's."""
        given = {name: getattr(task, name, None) for name in (*ROW_OPTIONS, *CODE_OPTIONS)}
        given = {name: value for name, value in given.items() if value is not None}
        given |= {
            "queue": task.queue_name,
            "priority": flip_priority(int(task.priority)),
            "run_after": task.run_after,
        }
        return merge(
            self._defaults(), given, where=f"task {task.module_path}", allowed=(*given, *ROW_OPTIONS)
        )

    def _defaults(self) -> JobOptions:
        return merge(
            JobOptions(), self.options, where=f'TASKS["{self.alias}"]["OPTIONS"]', allowed=BACKEND_OPTIONS
        )

    def _check_options(self) -> Iterator[checks.CheckMessage]:
        try:
            self._defaults()
        except ConfigurationError as error:
            yield checks.Error(
                f"{error}.", hint=f"Known options are {', '.join(BACKEND_OPTIONS)}.", id="belay.E019"
            )

    def _check_queues(self) -> Iterator[checks.CheckMessage]:
        found, _ = conf.read(getattr(settings, "BELAY", {}))
        for queue in sorted(self.queues - set(found.queues)):
            yield checks.Warning(
                f'TASKS["{self.alias}"]["QUEUES"] has {queue!r}, which BELAY["QUEUES"] does not have.',
                hint=f'Add it to BELAY["QUEUES"], or see that a worker runs with --queue {queue}.',
                id="belay.W005",
            )


def _find_row(result_id: str) -> Any:
    if not _ID.fullmatch(str(result_id)) or int(result_id) >= 2**63:
        raise task_exception(TaskResultDoesNotExist, result_id)
    try:
        return client.get_row(int(result_id))
    except JobNotFound:
        raise task_exception(TaskResultDoesNotExist, result_id) from None
