"""Decide which jobs the caller can reach. Only a tenant of django-tenants pays for a check.

A tenant's filters select its own jobs. By ID, it also reaches public jobs and those with a key that is shared across
schemas. Any other job seems not to exist.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from django.db.models import QuerySet
from django.utils.asyncio import async_unsafe

from django_belay._compat.cpython import find_running_loop
from django_belay.conf import tenants
from django_belay.contract.actions import Action, Cancel
from django_belay.contract.job import Job
from django_belay.contract.names import parse_job_scope, parse_workflow_scope
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.deferred import list_pending_writes
from django_belay.exceptions import InvalidInput, JobNotFound, WorkflowNotFound
from django_belay.records.reserved import ALL_SCHEMAS_KEY, SCHEMA_KEY
from django_belay.records.tenancy import get_schema, is_custom_scope, to_tenant_scope
from django_belay.storage.base import JobFilter
from django_belay.storage.base.continuations import find_job
from django_belay.storage.base.reads import read_jobs

is_unlimited = ContextVar("belay_reaches_every_schema", default=False)


@contextmanager
def every_schema() -> Iterator[None]:
    """Reach what the public schema does, for a caller whose access has been checked."""
    with is_unlimited.set(True):
        yield


def get_tenant() -> str | None:
    """Return the schema to which the caller is limited, if any."""
    if not tenants.is_installed() or is_unlimited.get():
        return None
    if find_running_loop():
        from django_belay.conf.job_schemas import get_callers_schema  # Only a project with tenants loads it.

        if schema := get_callers_schema():
            return None if schema == tenants.get_public_schema() else schema
    return _read_schema()


@async_unsafe("Async code can't see the tenant's schema. Use the async variant, or sync_to_async().")
def _read_schema() -> str | None:
    return tenants.get_current_schema()


def allows(job: Job) -> bool:
    """Return whether the caller may reach a job by its ID."""
    owner = get_schema(job.meta)
    if owner is None or get_tenant() in (None, owner):
        return True
    if ALL_SCHEMAS_KEY in job.meta:
        return job.meta[ALL_SCHEMAS_KEY] is True
    from django_belay._api.legacy import had_shared_key  # Only a project with tenants loads it.

    return had_shared_key(job)


def check(job: Job, job_id: int) -> Job:
    """Return the row to which an ID has led, or raise ``JobNotFound`` if it is out of reach."""
    if not allows(job):
        raise JobNotFound(job_id)
    return job


def hides(job_id: int) -> bool:
    """Return whether a tenant lacks a job. An unused ID counts, because another tenant's job may get it."""
    if get_tenant() is None:
        return False
    client = storage_for_client()
    job = find_job(client.storage, job_id)
    return not (allows(job) if job else client.is_uncommitted(job_id))


def require_job(job_id: int) -> None:
    if hides(job_id):
        raise JobNotFound(job_id)


def find_refusal(action: Action, job_id: int) -> str | None:
    """Return why the caller can't apply an action to a job that it reaches."""
    if not (isinstance(action, Cancel) and action.tree and get_tenant()):
        return None
    from django_belay.storage.base.child_work import iter_descendants  # A project's start doesn't load it.

    storage = storage_for_client().storage
    below = iter_descendants(storage, [job]) if (job := find_job(storage, job_id)) else ()
    if all(is_terminal(one.state) or allows(one) for one in below):
        return None
    return "a tree that has another tenant's job can be cancelled only in the public schema"


def hides_workflow(workflow_id: str) -> bool:
    """Like ``hides()``. A tenant has a workflow only if it can reach every member."""
    if get_tenant() is None:
        return False
    client = storage_for_client()
    if members := client.storage.workflow_jobs(workflow_id):
        return not all(map(allows, members))
    return all(write.workflow_id != workflow_id for write in list_pending_writes(client.session.connection))


def find_scope(scope: str) -> str | None:
    """Return where the caller's signals to a scope are stored, or ``None`` if it lacks that job or workflow."""
    if (tenant := get_tenant()) is None or is_custom_scope(scope):
        return to_tenant_scope(scope, tenant)
    if (job_id := parse_job_scope(scope)) is not None:
        return None if hides(job_id) else scope
    if (workflow_id := parse_workflow_scope(scope)) is not None:
        return None if hides_workflow(workflow_id) else scope
    raise InvalidInput(f"{scope!r:.60} is reserved, and can be used only in the public schema.", path="scope")


def require_scope(scope: str) -> str:
    """Like ``find_scope()``, but raise ``JobNotFound`` or ``WorkflowNotFound``."""
    if (stored := find_scope(scope)) is None:
        job_id = parse_job_scope(scope)
        raise WorkflowNotFound(str(parse_workflow_scope(scope))) if job_id is None else JobNotFound(job_id)
    return stored


def narrow(jobs: JobFilter) -> JobFilter:
    """Return the filter that selects the caller's part of some jobs."""
    if (tenant := get_tenant()) is None:
        return jobs
    if jobs.ids is None:
        return replace(jobs, schema=tenant) if jobs.schema in (None, tenant) else replace(jobs, ids=[])
    rows = read_jobs(storage_for_client().storage, set(jobs.ids))
    return replace(jobs, ids=[row.id for row in rows if allows(row)])


def narrow_queryset[T: QuerySet[Any]](jobs: T) -> T:
    """Like ``narrow()``, for the ``Job`` model."""
    return jobs if (tenant := get_tenant()) is None else jobs.filter(**{f"meta__{SCHEMA_KEY}": tenant})
