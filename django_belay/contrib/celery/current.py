"""The running task, the link between a task ID and its job, and storage access inside or outside a task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import Any, TypeVar
from uuid import UUID

from django.db import connections

from django_belay.contract.job import JSON, Job
from django_belay.contrib.celery import unique_key
from django_belay.contrib.celery.message import Message
from django_belay.db import storage_for_client
from django_belay.engine.context.outage import retry_during_outage
from django_belay.engine.context.sync_context import JobContext, get_attempt
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import Storage

#: The first 32 bits of the task IDs that are derived from jobs.
_DERIVED_PREFIX = 0x0000BE1A

T = TypeVar("T")


@dataclass(slots=True, kw_only=True)
class TaskRun:
    """One run of a Celery task's job.

    Attributes:
        retries: The task's retry count, or -1 while a job without a message calls ``apply_async()``.
        next_message: A message that the task sent to itself, with the options that its job should have.
        result: The task's result for the bridge's result backend, which is stored as the job's result.
    """

    context: JobContext
    task_id: str
    retries: int = -1
    next_message: tuple[Message, dict[str, Any]] | None = None
    result: JSON = None

    @property
    def is_findable(self) -> bool:
        """Whether ``find_job()`` returns this job. It returns only the first job with a task ID."""
        job = self.context.job
        return job.unique_key == unique_key(self.task_id) or self.task_id == derive_task_id(job)


current_task_run: ContextVar[TaskRun | None] = ContextVar("belay_celery_run", default=None)


def derive_task_id(job: Job) -> str:
    """Return the task ID of a job that was enqueued without a message, for example by a schedule."""
    return str(UUID(int=_DERIVED_PREFIX << 96 | int(job.inserted_at.timestamp()) << 64 | job.id))


def find_job(storage: Storage, task_id: str) -> Job | None:
    if not task_id.startswith(f"{_DERIVED_PREFIX:08x}-"):
        return storage.find_by_unique_key(unique_key(task_id))
    try:
        job = storage.get_job(UUID(task_id).int % 2**63)
    except (JobNotFound, ValueError):
        job = None
    return job if job and derive_task_id(job) == task_id else storage.find_by_unique_key(unique_key(task_id))


def with_storage(operation: Callable[[Storage], T]) -> T:
    """Call a storage operation. In a task, it does not join the task's own database transaction."""
    run = current_task_run.get()
    if run is None:
        return call_outside_event_loop(lambda: operation(storage_for_client().storage))
    attempt = get_attempt(run.context)
    engine_run, services = attempt.run, attempt.services
    with engine_run.uninterrupted():
        return retry_during_outage(
            engine_run, lambda: operation(services.storage), timeout_s=services.options.ack_retry_s
        )


def call_outside_event_loop(function: Callable[[], T]) -> T:
    """Call a function outside any event loop. Celery allows calls from one, but the ORM rejects them."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            context = copy_context()
            try:
                return thread.submit(context.run, function).result()
            finally:
                thread.submit(context.run, connections.close_all)
    return function()
