"""Decide whether a user's permissions give access to jobs. Every page, view and tool uses these checks.

A permission covers the jobs of all tenants of django-tenants, so it counts only in the public schema and in those
that ``TRUSTED_SCHEMAS`` lists.
"""

from typing import Any

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import HttpRequest

from django_belay import conf
from django_belay.conf import tenants


def find_untrusted_schema(request: HttpRequest | None = None) -> str | None:
    """Return the current tenant's schema if the permissions of its users don't count."""
    if not tenants.is_installed():
        return None
    trusted = conf.get().trusted_schemas
    # A view can switch the connection to the public schema after it has loaded a tenant's user.
    for holder in (getattr(request, "tenant", None), connections[tenants.get_alias()]):
        schema = tenants.get_tenant_schema(holder)
        if schema is not None and schema not in trusted and "*" not in trusted:
            return schema
    return None


def require_trusted_schema(request: HttpRequest | None = None) -> None:
    """Raise ``PermissionDenied`` in the schema of a tenant whose users' permissions don't count."""
    if (schema := find_untrusted_schema(request)) is not None:
        raise PermissionDenied(
            f"The users of schema {schema!r} have no access to jobs, because all tenants share them. "
            'Use the public schema, or add this one to BELAY["TRUSTED_SCHEMAS"].'
        )


def has_perm(request: HttpRequest, permission: str) -> bool:
    """Return whether the request's user has a permission, and that permission counts."""
    user: Any = getattr(request, "user", None)
    return user is not None and find_untrusted_schema(request) is None and bool(user.has_perm(permission))


def require_perm(request: HttpRequest, permission: str) -> None:
    """Raise ``PermissionDenied`` unless the request's user has a permission that counts."""
    require_trusted_schema(request)
    if not has_perm(request, permission):
        raise PermissionDenied


def require_perm_for_job(request: HttpRequest, permission: str) -> bool:
    """Like ``require_perm()``, for one job. Return whether it may be another tenant's.

    If tenants can't grant permissions, one counts in every schema for the jobs that the schema can reach.
    """
    apps = ("auth", settings.AUTH_USER_MODEL.partition(".")[0])
    if find_untrusted_schema(request) is None or any(map(tenants.is_tenant_app, apps)):
        require_perm(request, permission)
        return True
    user: Any = getattr(request, "user", None)
    if user is None or not user.has_perm(permission):
        raise PermissionDenied
    return False
