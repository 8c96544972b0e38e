"""Size Django's connection pool (``OPTIONS["pool"]``) for the processes of a worker.

These processes keep the pool, although they could reuse connections without it. It also limits the threads that jobs
start, calls the project's own callbacks, and is available to jobs as ``connection.pool``. A module may have
kept that object, so it is never replaced.
"""

from collections.abc import Mapping
from typing import Any

from django.db import connections

from django_belay._compat import pools


class _DefaultSize(int):
    """A maximum size that the project did not state. It stays recognizable when it is added to the options."""


def get_max_size(database: Mapping[str, Any]) -> int | None:
    """Return the maximum size of Django's pool for an entry of ``DATABASES``, if it has a pool."""
    pool = database["OPTIONS"].get("pool")
    if not pool:
        return None
    options: dict[str, int] = {} if pool is True else pool
    return options.get("max_size") or options.get("min_size", _DefaultSize(4))


def has_stated_size(database: Mapping[str, Any]) -> bool:
    """Return whether an entry of ``DATABASES`` has a pool whose maximum size the project chose."""
    size = get_max_size(database)
    return size is not None and not isinstance(size, _DefaultSize)


def configure_pools(options: Mapping[str, float], *, overrides: bool) -> None:
    """Add options to each pool, and keep its maximum size. The project's options win, unless ``overrides`` is true."""
    for alias, database in connections.settings.items():
        pool = database["OPTIONS"].get("pool")
        if not pool or connections[alias].vendor != "postgresql":
            continue
        own = ({} if pool is True else dict(pool)) | {"max_size": get_max_size(database)}
        merged: dict[str, Any] = {**own, **options} if overrides else {**options, **own}
        database["OPTIONS"] = {**database["OPTIONS"], "pool": merged}
        if created := pools.find_pool(connections[alias]):
            connections[alias].close()
            pools.shrink(
                created, min_size=merged["min_size"], max_idle=merged.get("max_idle", created.max_idle)
            )


def pause_pools() -> None:
    """End the connections and threads of each pool until its next use."""
    for alias, database in connections.settings.items():
        if database["OPTIONS"].get("pool") and (created := pools.find_pool(connections[alias])):
            pools.pause(created)
