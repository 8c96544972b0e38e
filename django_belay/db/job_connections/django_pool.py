"""Size Django's connection pool (``OPTIONS["pool"]``) for the processes of a worker.

These processes keep the pool, although they could reuse connections without it. It also limits the threads that jobs
start, calls the project's own callbacks, and is available to jobs as ``connection.pool``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections


def get_max_size(database: Mapping[str, Any]) -> int | None:
    """Return the maximum size of Django's pool for an entry of ``DATABASES``, if it has a pool."""
    pool = database["OPTIONS"].get("pool")
    if not pool:
        return None
    options: dict[str, int] = {} if pool is True else pool
    return options.get("max_size") or options.get("min_size", 4)


def configure_pools(options: Mapping[str, float], *, overrides: bool) -> None:
    """Add options to each pool, and keep its maximum size. The project's options win, unless ``overrides`` is true."""
    for alias, database in connections.settings.items():
        pool = database["OPTIONS"].get("pool")
        if not pool or connections[alias].vendor != "postgresql":
            continue
        with suppress(ImproperlyConfigured):  # A job that uses the database reports it.
            connections[alias].close()
            connections[alias].close_pool()  # type: ignore[attr-defined]
        own = ({} if pool is True else dict(pool)) | {"max_size": get_max_size(database)}
        merged = {**own, **options} if overrides else {**options, **own}
        database["OPTIONS"] = {**database["OPTIONS"], "pool": merged}
