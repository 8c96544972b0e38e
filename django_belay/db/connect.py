"""Open a PostgreSQL connection through the project's database backend, for the storage's own use."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import Any

import psycopg
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import load_backend
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from django_belay._compat.django import extend_connection_params, replace_driver_connect


def open_connection(alias: str, defaults: Mapping[str, Any], **overrides: Any) -> psycopg.Connection[Any]:
    """Open a connection as Django would, but outside its pool. The caller must close it.

    The backend's whole ``connect()`` runs each time, so current credentials, ``assume_role`` and
    ``connection_created`` receivers all apply. So do the pool's ``connection_class`` and ``conninfo``, which
    may supply the credentials.

    Args:
        defaults: Connection parameters to use unless the backend provides them.
        overrides: Connection parameters that replace the backend's.
    """
    settings = copy(connections.settings[alias])
    settings["AUTOCOMMIT"] = True
    settings["OPTIONS"] = dict(settings["OPTIONS"])
    pool = settings["OPTIONS"].pop("pool", None)
    wrapper = load_backend(settings["ENGINE"]).DatabaseWrapper(settings, alias)
    if isinstance(pool, Mapping) and pool.keys() & {"connection_class", "conninfo"}:
        replace_driver_connect(wrapper, _build_pool_connect(pool, defaults, overrides))
        defaults = {}
    # The names of statements prepared during setup would collide with those that the storage prepares.
    extend_connection_params(wrapper, defaults, {**overrides, "prepare_threshold": None})
    with _installed(wrapper):
        try:
            wrapper.connect()
            opened = driver_connection(wrapper)
        except BaseException:
            wrapper.close()
            raise
    wrapper.connection = None
    _detach(opened)
    return opened


def _build_pool_connect(
    pool: Mapping[str, Any], defaults: Mapping[str, Any], overrides: Mapping[str, Any]
) -> Callable[..., Any]:
    """Return a function that connects as a pool with these options does, given the backend's parameters.

    The defaults go into ``conninfo``. As keyword arguments, they would collide with any that the class adds.
    """
    conninfo = pool.get("conninfo") or ""
    params = {**defaults, **conninfo_to_dict(conninfo() if callable(conninfo) else conninfo)}
    conninfo = make_conninfo(**{name: value for name, value in params.items() if name not in overrides})
    return partial(pool.get("connection_class", psycopg.Connection).connect, conninfo, autocommit=True)


def open_dsn(dsn: str, alias: str, defaults: Mapping[str, Any]) -> psycopg.Connection[Any]:
    """Connect to ``dsn``. If it lacks a password that the server requires, log in as ``alias`` does."""
    params: dict[str, Any] = conninfo_to_dict(dsn)
    try:
        return psycopg.connect(**{**defaults, **params})
    except psycopg.OperationalError as error:
        if error.pgconn is None or not error.pgconn.needs_password:
            raise
    return open_connection(alias, defaults, **{"host": None, "hostaddr": None, "port": None, **params})


def driver_connection(wrapper: BaseDatabaseWrapper) -> psycopg.Connection[Any]:
    """Return the psycopg connection of ``wrapper``, in the state in which the ORM would use it.

    Some backends configure the session only when a cursor is requested: django-tenants sets ``search_path``.
    """
    wrapper.cursor().close()
    connection: psycopg.Connection[Any] = wrapper.connection
    return connection


def _detach(connection: Any) -> None:
    """Remove a connection of django-db-connection-pool from its SQLAlchemy pool, which jobs need."""
    if hasattr(connection, "detach"):
        connection.info = {}  # detach() copies this dict, which the backend has replaced with psycopg's info
        connection.detach()


@contextmanager
def _installed(wrapper: BaseDatabaseWrapper) -> Iterator[None]:
    """Make ``wrapper`` this thread's connection, for receivers that use ``django.db.connection``."""
    previous = {other.alias: other for other in connections.all(initialized_only=True)}.get(wrapper.alias)
    connections[wrapper.alias] = wrapper
    try:
        yield
    finally:
        if previous is None:
            del connections[wrapper.alias]
        else:
            connections[wrapper.alias] = previous
