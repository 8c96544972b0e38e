"""Temporary databases on an existing PostgreSQL server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from django_belay.testing.postgres import PostgresServer


@contextmanager
def fresh_database(server: PostgresServer, name: str) -> Iterator[PostgresServer]:
    """Create an empty database, yield a copy of ``server`` that connects to it, and drop it on exit."""
    _drop(server, name)
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    try:
        yield replace(server, dsn=make_conninfo(server.dsn, dbname=name))
    finally:
        _drop(server, name)


@contextmanager
def kept_database(server: PostgresServer, name: str) -> Iterator[PostgresServer]:
    """Yield a copy of ``server`` that connects to a database, which is created if necessary and never dropped."""
    with (
        psycopg.connect(server.dsn, autocommit=True) as connection,
        suppress(psycopg.errors.DuplicateDatabase),
    ):
        connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    yield replace(server, dsn=make_conninfo(server.dsn, dbname=name))


def _drop(server: PostgresServer, name: str) -> None:
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
