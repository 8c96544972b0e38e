"""Detect connection poolers such as PgBouncer.

Transaction pooling does not preserve session state, which breaks prepared statements and LISTEN.
"""

from typing import Any

import psycopg


def is_pooled(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the connection goes through a pooler, using one round trip.

    A pooler reports a made-up backend PID at connection time, which differs from ``pg_backend_pid()``.
    """
    [(pid,)] = connection.execute("SELECT pg_catalog.pg_backend_pid()", prepare=False).fetchall()
    return bool(pid != connection.info.backend_pid)
