"""A read-only Django database backend for the journal's inspection index.

Until the journal owner creates the index, queries see empty tables. ``atomic()`` opens no transaction,
because nothing is written and a long-lived snapshot would block checkpoints of the index.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

from django.db.backends.sqlite3 import base
from django.db.utils import NotSupportedError

from django_belay import conf
from django_belay.inspection.containment import json_contained, json_contains
from django_belay.inspection.creation import DatabaseCreation
from django_belay.inspection.features import DatabaseFeatures
from django_belay.inspection.operations import DatabaseOperations
from django_belay.storage.journal.index import statements

# How long a query waits for the journal owner before it fails with "database is locked".
BUSY_TIMEOUT_S = 5.0


class ReadOnlySchemaEditor:
    """A schema editor that always raises, because the journal owner manages the index's tables."""

    def __init__(self, connection: Any, *_: Any, **__: Any) -> None:
        self.connection = connection

    def __enter__(self) -> NoReturn:
        raise NotSupportedError(
            f"Cannot migrate database {self.connection.alias!r}, because it is the journal's read-only "
            "inspection index. Migrate only the other databases."
        )

    def __exit__(self, *_: object) -> None: ...


class DatabaseWrapper(base.DatabaseWrapper):
    """A connection to the index, or to an empty in-memory database if the index does not exist yet."""

    creation_class = DatabaseCreation
    features_class = DatabaseFeatures
    ops_class = DatabaseOperations
    SchemaEditorClass = ReadOnlySchemaEditor  # type: ignore[assignment]

    _inode: int | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._stale_connections: list[sqlite3.Connection] = []

    @property
    def path(self) -> Path:
        """The path of the index file. During tests, this is the temporary journal's index."""
        from django_belay.db import storage_for_client, temporary_journal

        if not temporary_journal.is_active():
            return Path(self.settings_dict["NAME"])
        if conf.get_for_checks().journal is not None:
            storage_for_client()  # applies the writes of atomic() blocks that exited inside a TestCase
        return temporary_journal.index()

    def get_connection_params(self) -> dict[str, Any]:
        params: dict[str, Any] = super().get_connection_params()
        return {"timeout": BUSY_TIMEOUT_S, **params, "database": self.path}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        path: Path = conn_params["database"]
        self._inode = _get_inode(path)
        if self._inode is not None:
            uri = f"file:{quote(str(path))}?mode=ro"
            connection = super().get_new_connection({**conn_params, "database": uri})
            with ExitStack() as cleanup:
                cleanup.callback(connection.close)
                if _has_tables(connection):
                    cleanup.pop_all()
                    return self._set_up(connection)
            # The journal owner has not created the tables yet.
            self._inode = None
        connection = super().get_new_connection({**conn_params, "database": ":memory:"})
        for text in statements.schema():
            connection.execute(text)
        return self._set_up(connection)

    def _set_up(self, connection: sqlite3.Connection) -> sqlite3.Connection:
        connection.isolation_level = None
        connection.execute("PRAGMA query_only = ON")
        connection.create_function("BELAY_JSON_CONTAINS", 3, json_contains, deterministic=True)
        connection.create_function("BELAY_JSON_CONTAINED", 3, json_contained, deterministic=True)
        return connection

    def ensure_connection(self) -> None:
        """Connect, or reconnect if the index file has been created or replaced since the last query."""
        if self.connection is not None and _get_inode(self.path) != self._inode:
            with self.wrap_database_errors:
                self._stale_connections.append(self.connection)  # a cursor may still be read
                self.connection = self.get_new_connection(self.get_connection_params())
        super().ensure_connection()

    def _close(self) -> None:
        super()._close()  # type: ignore[misc]
        while self._stale_connections:
            self._stale_connections.pop().close()

    def _start_transaction_under_autocommit(self) -> None:
        """Skip BEGIN, so that each query sees the latest data."""

    def _savepoint(self, sid: str) -> None:
        """Skip savepoints, because the connection is read-only."""

    _savepoint_rollback = _savepoint_commit = _savepoint


def _get_inode(path: Path) -> int | None:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError:
        return None


def _has_tables(connection: sqlite3.Connection) -> bool:
    query = "SELECT 1 FROM sqlite_master WHERE name = 'belay_index'"
    return connection.execute(query).fetchone() is not None
