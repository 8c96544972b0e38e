"""Exempt migrations from the server's timeouts, without changing them for anything else."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias

import psycopg
from psycopg.pq import TransactionStatus

from django_belay.storage.postgres.connect import ConnectionSource, connect

Connection: TypeAlias = psycopg.Connection[Any]


def is_in_transaction(connection: Connection) -> bool:
    return not connection.autocommit or connection.info.transaction_status != TransactionStatus.IDLE


@contextmanager
def without_timeouts(connection: Connection) -> Iterator[None]:
    """Turn the timeouts off in a block. Behind a pooler, the block must be inside a transaction."""
    is_local = is_in_transaction(connection)
    timeouts = find_timeouts(connection)
    _set(connection, dict.fromkeys(timeouts, "0"), is_local=is_local)
    try:
        yield
    finally:
        if connection.info.transaction_status in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
            _set(connection, timeouts, is_local=is_local)


def execute_through_pooler(
    source: ConnectionSource, statement: str, timeouts: Mapping[str, str | None]
) -> None:
    """Run a statement that cannot be in a transaction, with ``timeouts`` turned off.

    A pooler keeps one server connection for a pipeline until the client ends it. If the client disconnects
    instead, the pooler must discard that connection, so no other client can inherit the settings.
    """
    with connect(source, application_name="belay-migrate") as connection, connection.pipeline():
        try:
            connection.execute("BEGIN", prepare=False)
            _set(connection, dict.fromkeys(timeouts, "0"), is_local=False)
            connection.execute("COMMIT", prepare=False)
            connection.execute(statement, prepare=False)
            _set(connection, timeouts, is_local=False).fetchall()  # Waits without ending the pipeline.
        except BaseException:
            connection.close()
            raise


def find_timeouts(connection: Connection) -> dict[str, str | None]:
    """Return the timeouts that are on. The value is ``None`` unless the session has changed it."""
    query = """SELECT name, NULLIF(setting, reset_val) FROM pg_catalog.pg_settings WHERE setting <> '0' AND name IN
        ('statement_timeout', 'lock_timeout', 'transaction_timeout', 'idle_in_transaction_session_timeout',
         'idle_session_timeout')"""
    return dict(connection.execute(query, prepare=False).fetchall())


def _set(connection: Connection, values: Mapping[str, str | None], *, is_local: bool) -> psycopg.Cursor[Any]:
    query = "SELECT set_config(name, value, %s) FROM unnest(%s::text[], %s::text[]) AS s (name, value)"
    return connection.execute(query, [is_local, list(values), list(values.values())], prepare=False)
