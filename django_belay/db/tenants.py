"""Read the schemas from django-tenants' settings and connections, without importing that package."""

from __future__ import annotations

from collections.abc import Collection

from django.apps import AppConfig, apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS
from django.db.backends.base.base import BaseDatabaseWrapper


def is_installed() -> bool:
    return apps.is_installed("django_tenants")


def get_alias() -> str:
    """Return the alias of the database that has the tenants' schemas."""
    return getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)


def get_public_schema() -> str:
    return getattr(settings, "PUBLIC_SCHEMA_NAME", "public")


def get_tenant_schema(holder: BaseDatabaseWrapper | object) -> str | None:
    """Return the schema of a connection or a tenant, or ``None`` if it is public or there are no tenants."""
    schema = getattr(holder, "schema_name", None)
    return schema if schema and schema != get_public_schema() and is_installed() else None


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
