"""Read how many connections the server, the database and the role allow."""

from typing import Any, NamedTuple

import psycopg

# PostgreSQL 16 added reserved_connections. Workers leave them free even if their role may use them.
_LIMITS = """
    SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
             - coalesce(current_setting('reserved_connections', true)::int, 0),
           (SELECT sum(numbackends) FROM pg_stat_database)
    UNION ALL
    SELECT datconnlimit, pg_stat_get_db_numbackends(oid)
      FROM pg_database WHERE datname = current_database() AND datconnlimit > 0
    UNION ALL
    SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_get_activity(NULL) WHERE usesysid = pg_roles.oid)
      FROM pg_roles WHERE rolname = session_user AND rolconnlimit > 0
"""


class Limit(NamedTuple):
    """A connection limit, and the number of connections that all clients have open under it."""

    capacity: int
    used: int


def read_backends(connection: psycopg.Connection[Any]) -> set[int]:
    """Return the process IDs of the server's sessions."""
    return {pid for (pid,) in connection.execute("SELECT pid FROM pg_stat_get_activity(NULL)", prepare=False)}


def read_limits(connection: psycopg.Connection[Any]) -> list[Limit]:
    """Return the limits that apply to a connection in autocommit mode, or none if the server hides them."""
    try:
        return [Limit(*row) for row in connection.execute(_LIMITS, prepare=False)]
    except psycopg.Error:
        if connection.closed:
            raise
        return []
