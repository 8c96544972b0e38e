"""The running task, the link between a task ID and its job, and storage access inside or outside a task."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django_belay import conf
from django_belay._api import reach
from django_belay._compat.cpython import find_running_loop
from django_belay.conf.tenants import get_current_schema, use_schema
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contrib.celery import unique_key
from django_belay.contrib.celery.message import Message
from django_belay.db import CallersTransaction, storage_for_client
from django_belay.db.transactions import call_in_thread
from django_belay.engine.contexts.sync_context import JobContext, get_job_run
from django_belay.engine.outage import retry_during_outage
from django_belay.exceptions import JobNotFound
from django_belay.records.tenancy import get_schema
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
#: While the scheduler runs an entry, this enqueues the jobs of the tasks that it sends.
scheduled_enqueue: ContextVar[Callable[[NewJob], None] | None] = ContextVar("belay_celery_beat", default=None)


def derive_task_id(job: Job) -> str:
    """Return the task ID of a job that was enqueued without a message, for example by a schedule."""
    return str(UUID(int=_DERIVED_PREFIX << 96 | int(job.inserted_at.timestamp()) << 64 | job.id))


def find_job(storage: Storage, task_id: str) -> Job | None:
    if not task_id.startswith(f"{_DERIVED_PREFIX:08x}-"):
        return storage.find_by_unique_key(unique_key(task_id))
    try:
        job = storage.get_job(UUID(task_id).int % 2**63)
    except JobNotFound, ValueError:
        job = None
    return job if job and derive_task_id(job) == task_id else storage.find_by_unique_key(unique_key(task_id))


def with_storage[T](operation: Callable[[Storage], T]) -> T:
    """Call a storage operation. In a task, it uses a connection of the worker process."""
    run = current_task_run.get()
    if run is None:
        return call_with_usable_connection(lambda: operation(storage_for_client().storage))
    job_run = get_job_run(run.context)
    engine_run, services = job_run.run, job_run.services
    storage = services.forward_calls(engine_run, services.storage)
    with engine_run.uninterrupted():
        return retry_during_outage(
            engine_run, lambda: operation(storage), timeout_s=services.options.ack_retry_s
        )


def call_with_usable_connection[T](function: Callable[[], T]) -> T:
    """Call a function, in another thread if this one's database connection cannot be used.

    Celery allows calls from an event loop, which the ORM rejects, and from a transaction that has failed.
    """
    if find_running_loop() is None:
        caller = get_callers_transaction()
        if not caller.has_failed() or caller.count_test_blocks():
            return function()
    return call_in_thread(function).result()


def call_in_reach[T](function: Callable[[], T]) -> T:
    """Like ``call_with_usable_connection()``, for a function that must find only the jobs of the caller's tenant."""
    tenant = reach.get_tenant()
    return call_with_usable_connection(use_schema(tenant)(function) if tenant else function)


@contextmanager
def show_schema_to_loop() -> Iterator[None]:
    """Give the calling job's schema to an event loop's own connection, and refuse if the schema can't be known."""
    schema = reach.get_tenant() if find_running_loop() and not get_current_schema() else None
    with use_schema(schema) if schema else nullcontext():
        yield


def is_from_another_tenant(payload: JSON, job: Job) -> bool:
    """Return whether a tenant has stored something under the task ID that another tenant's job now has."""
    schemas = {get_schema(payload), get_schema(job.meta)}
    return None not in schemas and len(schemas) > 1


def get_callers_transaction() -> CallersTransaction:
    """Return the transaction that a sent task joins. Unlike ``storage_for_client()``, this runs no query."""
    config = conf.get()
    return CallersTransaction(
        config.journal.transaction_alias if config.journal else config.postgres.database
    )
