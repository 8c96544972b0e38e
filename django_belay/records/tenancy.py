"""Read the django-tenants schema of a job or a schedule, and keep the tenants' signals apart.

North's signal to the scope ``order-1`` is stored in ``$tenant:north:order-1``. A wait is stored with ``order-1``, and
a job of north looks in both scopes.
"""

from collections.abc import Iterable

from django_belay.contract.job import JSON
from django_belay.contract.names import parse_job_scope, parse_workflow_scope
from django_belay.records.reserved import CELERY_TASK, SCHEMA_KEY, TENANT_SCOPE


def get_schema(meta: JSON) -> str | None:
    """Return the tenant's schema that a ``meta`` names, or ``None`` for the public schema."""
    schema = meta.get(SCHEMA_KEY) if isinstance(meta, dict) else None
    return schema if isinstance(schema, str) else None


def is_custom_scope(scope: str) -> bool:
    """Return whether a scope is neither a job's, a workflow's nor reserved."""
    is_reserved = scope.startswith(("$", CELERY_TASK))
    return not is_reserved and parse_job_scope(scope) is None and parse_workflow_scope(scope) is None


def to_tenant_scope(scope: str, schema: str | None) -> str:
    """Return where a schema's signals to a scope are stored. PostgreSQL repeats this in ``_tenant_prefix.sql``."""
    if schema is None or not is_custom_scope(scope):
        return scope
    return f"{TENANT_SCOPE}{schema.replace('%', '%25').replace(':', '%3A')}:{scope}"


def to_public_scope(scope: str) -> str:
    """Reverse ``to_tenant_scope()``. PostgreSQL repeats this in ``_public_scope.sql``."""
    return scope.split(":", 2)[-1] if scope.startswith(TENANT_SCOPE) else scope


def add_tenant_scopes(scopes: Iterable[str], schema: str | None) -> tuple[str, ...]:
    """Return the scopes that a schema reads in place of these, with its own before each public one."""
    return tuple(dict.fromkeys(one for scope in scopes for one in (to_tenant_scope(scope, schema), scope)))
