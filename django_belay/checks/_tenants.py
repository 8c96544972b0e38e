"""Checks that a django-tenants project keeps its jobs in the public schema, where workers look for them."""

from collections.abc import Collection, Iterator

from django.conf import settings
from django.core import checks
from django.db import DatabaseError, connections, router

from django_belay.conf import tenants

MAX_SCHEMAS_SHOWN = 3


def check_tenants(alias: str, databases: Collection[str]) -> Iterator[checks.CheckMessage]:
    """Check the database that stores the jobs. Query it only if it is among ``databases``."""
    if alias != tenants.get_alias():
        return
    if tenants.get_tenant_schema(connections[alias]) is not None:
        return  # "migrate" repeats the checks for each tenant.
    if not tenants.is_shared_app("belay") and not router.allow_migrate(alias, "belay"):
        setting = "SHARED_APPS"
        if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
            setting = f'TENANT_TYPES["{tenants.get_public_schema()}"]["APPS"]'
        yield checks.Warning(
            f"'django_belay' is not in {setting}, so migrate does not create or update its tables.",
            hint=f"Move the app to {setting}, as 'django_belay.apps.BelayConfig', and run 'manage.py migrate'.",
            id="belay.W045",
        )
    if alias in databases and (schemas := _find_tenants_with_tables(alias)):
        shown = ", ".join(map(repr, schemas[:MAX_SCHEMAS_SHOWN]))
        more = f" and {len(schemas) - MAX_SCHEMAS_SHOWN} more" if len(schemas) > MAX_SCHEMAS_SHOWN else ""
        yield checks.Error(
            f"Jobs that are enqueued for some tenants never run, because their schemas have their own belay_* "
            f"tables: {shown}{more}.",
            hint="Drop the belay_* tables in those schemas, and enqueue the jobs that you still need again.",
            id="belay.E046",
        )


def _find_tenants_with_tables(alias: str) -> list[str]:
    try:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT schemaname::text FROM pg_catalog.pg_tables WHERE tablename = 'belay_jobs'")
            schemas = {schema for (schema,) in cursor.fetchall()} - {tenants.get_public_schema()}
        rows = tenants.get_model()._base_manager.using(alias).filter(schema_name__in=schemas)
        return sorted(rows.values_list("schema_name", flat=True))
    except DatabaseError:  # "migrate" runs the checks before it creates the table of tenants.
        return []
