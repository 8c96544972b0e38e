"""Open the storage's own connections, for the worker's pool, LISTEN and the migration lock, and detect poolers."""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import psycopg
from psycopg import IsolationLevel, pq

from django_belay._compat.psycopg import BoundedConnection
from django_belay.utils.masking import mask_secrets

#: psycopg's connection parameters, or a function that takes default parameters and opens a connection.
ConnectionSource: TypeAlias = Mapping[str, Any] | Callable[[Mapping[str, Any]], psycopg.Connection[Any]]

TCP_KEEPALIVE: Final[Mapping[str, Any]] = {
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
}


def connect(source: ConnectionSource, *, application_name: str, timeout_s: float = 10.0) -> BoundedConnection:
    """Open a connection in autocommit mode, whose transactions are READ COMMITTED.

    The name and the timeout are defaults: ``source`` and libpq's environment take precedence.

    Raises:
        psycopg.Error: The connection failed for any reason, including an exception in ``source``.
    """
    defaults = _defaults(application_name, timeout_s)
    try:
        opened = source(defaults) if callable(source) else psycopg.connect(**{**defaults, **source})
    except psycopg.Error:
        raise
    except Exception as error:
        # For example, a secrets manager is unavailable. Callers retry, as in a database outage.
        raise psycopg.OperationalError(mask_secrets(f"{type(error).__name__}: {error}")) from error
    connection = BoundedConnection.adopt(opened)
    connection.autocommit = True
    connection.isolation_level = IsolationLevel.READ_COMMITTED
    return connection


def is_pooled(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the connection goes through a pooler, using one round trip.

    A pooler reports a made-up backend PID at connection time, which differs from ``pg_backend_pid()``.
    Transaction pooling does not preserve session state, which breaks prepared statements and LISTEN.
    """
    [(pid,)] = connection.execute("SELECT pg_catalog.pg_backend_pid()", prepare=False).fetchall()
    return bool(pid != connection.info.backend_pid)


def _defaults(application_name: str, timeout_s: float) -> dict[str, Any]:
    defaults = {
        **TCP_KEEPALIVE,
        "connect_timeout": max(1, round(timeout_s)),
        "fallback_application_name": application_name,
    }
    # libpq prefers any explicit parameter to its environment, so repeat what the environment specifies.
    for option in pq.Conninfo.get_defaults():
        if option.val and (name := option.keyword.decode()) in defaults:
            defaults[name] = option.val.decode()
    return defaults
