"""The running task, and the link between a task ID and its job."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django_belay.contract.job import JSON, Job
from django_belay.contrib.celery import unique_key
from django_belay.contrib.celery.message import Message
from django_belay.engine.context.sync_context import JobContext
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import Storage

#: The first 32 bits of the task IDs that are derived from jobs.
_DERIVED_PREFIX = 0x0000BE1A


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
