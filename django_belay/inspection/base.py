"""A read-only Django database backend for the journal's inspection index.

Until the journal owner creates the index, queries see empty tables. ``atomic()`` opens no transaction,
because nothing is written and a long-lived snapshot would block checkpoints of the index.
"""

import os
import sqlite3
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

from django.db.backends.sqlite3 import base, creation, features, operations
from django.db.utils import NotSupportedError

from django_belay import db
from django_belay._compat.django import NoTransactionsMixin, StoredInUtcMixin
from django_belay.inspection.containment import json_contained, json_contains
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


class DatabaseCreation(creation.DatabaseCreation):
    """Creates no test database. Tests read the temporary journal's index instead."""

    def create_test_db(self, *_: Any, **__: Any) -> str:
        return str(self.connection.settings_dict["NAME"])

    def destroy_test_db(self, *_: Any, **__: Any) -> None:
        self.connection.close()

    def clone_test_db(self, *_: Any, **__: Any) -> None: ...

    def setup_worker_connection(self, _worker_id: int) -> None: ...

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        return dict(self.connection.settings_dict)

    def serialize_db_to_string(self) -> str:
        return "[]"

    def deserialize_db_from_string(self, data: str) -> None: ...


class DatabaseFeatures(features.DatabaseFeatures):
    """Declares features that Django would otherwise detect, in some cases by creating a table."""

    supports_transactions = True  # so that TestCase treats the index like any other database
    can_introspect_json_field = False
    has_json_object_function = True


class DatabaseOperations(StoredInUtcMixin, operations.DatabaseOperations):
    """The index stores timestamps in UTC regardless of ``USE_TZ``."""


class DatabaseWrapper(NoTransactionsMixin, base.DatabaseWrapper):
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
        path: Path = db.journal_provider().index_path(Path(self.settings_dict["NAME"]))
        return path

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
        for text in statements.script("schema"):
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

    def close(self) -> None:
        super().close()
        while self._stale_connections:
            self._stale_connections.pop().close()


def _get_inode(path: Path) -> int | None:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError:
        return None


def _has_tables(connection: sqlite3.Connection) -> bool:
    query = "SELECT 1 FROM sqlite_master WHERE name = 'belay_index'"
    return connection.execute(query).fetchone() is not None
