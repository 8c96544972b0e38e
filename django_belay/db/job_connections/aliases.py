"""Compare two entries of ``DATABASES``. A replica's may differ from the primary's only in ``OPTIONS``."""

from collections.abc import Mapping
from typing import Any

from django.db import connections

_TARGET_OPTIONS = ("service", "host", "hostaddr", "port", "dbname", "user", "target_session_attrs")


def have_same_target(alias: str, other: str) -> bool:
    """Return whether both choose the same server, database and role, and so share their limits."""
    return _get_target(alias) == _get_target(other)


def have_same_options(alias: str, other: str) -> bool:
    """Return whether both have the same options. If not, an option may make one of them read-only on purpose."""
    return _get_options(alias) == _get_options(other)


def _get_target(alias: str) -> list[Any]:
    database, options = connections.settings[alias], _get_options(alias)
    return [
        database["HOST"] or options.get("conninfo"),
        *(database[key] for key in ("PORT", "NAME", "USER")),
        *map(options.get, _TARGET_OPTIONS),
    ]


def _get_options(alias: str) -> dict[str, Any]:
    """Return ``OPTIONS``, with the pool's ``conninfo`` in place of the pool."""
    options = dict(connections.settings[alias]["OPTIONS"])
    pool = options.pop("pool", None)
    if isinstance(pool, Mapping) and "conninfo" in pool:
        options["conninfo"] = pool["conninfo"]
    return options
