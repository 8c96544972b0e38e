"""Size Django's connection pool (``OPTIONS["pool"]``) for the processes of a worker.

These processes keep the pool, although they could reuse connections without it. It also limits the threads that jobs
start, calls the project's own callbacks, and is available to jobs as ``connection.pool``.
"""

from __future__ import annotations

import math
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


def resize_pools(*, min_size: int, max_idle_s: float = math.inf) -> None:
    """Make the pools open connections beyond ``min_size`` only on demand. Their maximum sizes don't change."""
    for alias, database in connections.settings.items():
        pool = database["OPTIONS"].get("pool")
        if not pool or connections[alias].vendor != "postgresql":
            continue
        with suppress(ImproperlyConfigured):  # A job that uses the database reports it.
            connections[alias].close()
            connections[alias].close_pool()  # type: ignore[attr-defined]
        options = {} if pool is True else dict(pool)
        options["max_size"] = get_max_size(database)
        options["min_size"] = min(min_size, options.get("min_size", min_size))
        if max_idle_s < options.get("max_idle", math.inf):
            options["max_idle"] = max_idle_s
        database["OPTIONS"] = {**database["OPTIONS"], "pool": options}
