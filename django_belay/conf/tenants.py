"""Read and switch the schemas of django-tenants, without importing that package.

``capture_schema()`` is the first ``META`` function of a project that uses it. ``job_schemas.py`` has its middleware.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_belay.contract.job import JSON
from django_belay.records.reserved import SCHEMA_KEY


def is_installed() -> bool:
    apps.check_apps_ready()
    return "django_tenants" in apps.app_configs  # apps.is_installed() searches all apps.


def has_schemas() -> bool:
    """Return whether the database backend of django-tenants is in use."""
    return is_installed() and hasattr(connections[get_alias()], "set_tenant")


def get_alias() -> str:
    """Return the alias of the database that has the tenants' schemas."""
    return getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)


def get_public_schema() -> str:
    return getattr(settings, "PUBLIC_SCHEMA_NAME", "public")


def get_model() -> Any:
    return apps.get_model(getattr(settings, "TENANT_MODEL"))  # noqa: B009 - unknown to the type checker


def get_tenant_schema(holder: BaseDatabaseWrapper | object) -> str | None:
    """Return the schema of a connection or a tenant, or ``None`` if it is public or there are no tenants."""
    schema = getattr(holder, "schema_name", None)
    return schema if schema and schema != get_public_schema() and is_installed() else None


def get_current_schema() -> str | None:
    """Return the calling thread's tenant schema, or ``None`` if it is public or there are no tenants."""
    return get_tenant_schema(connections[get_alias()]) if is_installed() else None


def capture_schema() -> dict[str, JSON]:
    return {SCHEMA_KEY: get_current_schema()}


def add_schema(options: Mapping[str, Any], schema: str) -> dict[str, Any]:
    """Return a schedule's options with a schema in their ``meta``. An invalid ``meta`` is reported later."""
    meta = options.get("meta") or {}
    if not isinstance(meta, Mapping):
        return dict(options)
    return {**options, "meta": {**meta, SCHEMA_KEY: None if schema == get_public_schema() else schema}}


@contextmanager
def use_schema(schema: str | None) -> Iterator[None]:
    """Switch to a schema without a query. On exit, undo that and any switch that the block has made."""
    if not has_schemas():
        yield
        return
    connection: Any = connections[get_alias()]
    previous = connection.tenant, connection.include_public_schema
    try:
        connection.set_schema(schema or get_public_schema())
        yield
    finally:
        connection.set_tenant(*previous)


def is_shared_app(label: str) -> bool:
    """Return whether the public schema has an app's tables."""
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        names = getattr(settings, "TENANT_TYPES", {})[get_public_schema()]["APPS"]
    else:
        names = getattr(settings, "SHARED_APPS", ())
    return _is_listed(apps.get_app_config(label), names)


def is_tenant_app(label: str) -> bool:
    """Return whether the schemas of any type of tenant have their own copies of an app's tables."""
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        types = getattr(settings, "TENANT_TYPES", {})
        names = [name for key in types.keys() - {get_public_schema()} for name in types[key]["APPS"]]
    else:
        names = getattr(settings, "TENANT_APPS", [])
    return any(app.label == label and _is_listed(app, names) for app in apps.get_app_configs())


def _is_listed(app: AppConfig, names: Collection[str]) -> bool:
    return app.name in names or f"{type(app).__module__}.{type(app).__name__}" in names
