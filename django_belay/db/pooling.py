"""Give up connections during long waits, above all those of Django's pool (``OPTIONS["pool"]``)."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper


def list_open() -> list[BaseDatabaseWrapper]:
    """Return this thread's open connections."""
    return [one for one in connections.all(initialized_only=True) if one.connection is not None]


def has_transaction(connection: BaseDatabaseWrapper) -> bool:
    return connection.in_atomic_block or not connection.get_autocommit()


def release_connections(opened: Iterable[BaseDatabaseWrapper]) -> None:
    """Close connections or return them to their pool, except those in a transaction."""
    for connection in opened:
        if not has_transaction(connection):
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
        release_connections(one for one in _checked_out() if one not in held)


def _checked_out() -> list[BaseDatabaseWrapper]:
    return [one for one in list_open() if one.settings_dict["OPTIONS"].get("pool")]
