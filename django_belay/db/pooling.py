"""Return connections to Django's pool (``OPTIONS["pool"]``) during long waits."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import contextmanager

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper


def release_connections(*, keep: Container[BaseDatabaseWrapper] = ()) -> None:
    """Return this thread's pooled connections, except those in a transaction."""
    for connection in _checked_out():
        if connection not in keep and not connection.in_atomic_block and connection.get_autocommit():
            connection.close()


@contextmanager
def releasing_connections() -> Iterator[None]:
    """Return the pooled connections that the block or decorated function checked out.

    A connection that the caller already had is kept. It may carry an advisory lock, a server-side cursor or
    a row-level security setting, which must neither be lost nor pass to another request.
    """
    held = _checked_out()
    try:
        yield
    finally:
        release_connections(keep=held)


def _checked_out() -> list[BaseDatabaseWrapper]:
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.connection is not None and connection.settings_dict["OPTIONS"].get("pool")
    ]
