"""Create empty storage backends for the backend comparison tests."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import psycopg
from psycopg import sql

from django_belay.contract.notification import PokePolicy
from django_belay.storage.base import Storage
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.comparison import Backend, Comparison
from tests.behaviour.recovering import RecoveringStore

#: Larger than any number in a payload, so that job IDs can be recognized inside strings.
FIRST_ID = 900_000_000


def clear_tables(connection: psycopg.Connection) -> None:
    """Empty every table except ``belay_meta``.

    ``TRUNCATE`` recreates each index and is much slower than ``DELETE`` on a small table. Use it only if dead
    rows or a stale row estimate could affect query plans.
    """
    tables = connection.execute(
        r"SELECT relname, reltuples >= 0 OR pg_relation_size(oid) > 32768 FROM pg_class WHERE relkind = 'r'"
        r" AND relname LIKE 'belay\_%' AND relname <> 'belay_meta' AND pg_table_is_visible(oid)"
    ).fetchall()
    # The lock waits for any transaction that the previous test left running.
    statements = (
        sql.SQL("TRUNCATE {0} CASCADE" if truncate else "LOCK {0}; DELETE FROM {0}").format(
            sql.Identifier(name)
        )
        for name, truncate in tables
    )
    connection.execute(sql.SQL("; ").join(statements))


class ComparisonFactory:
    """A factory for sets of empty storage backends. Only one set can be in use at a time.

    Args:
        connection: An autocommit connection to a dedicated, migrated database.
        session: A pool for the same database.
        root: The directory in which to create journals.
        recovering: Whether to include a journal that is reopened before each operation. This takes as long
            as the other two backends together.
    """

    def __init__(
        self, connection: psycopg.Connection, session: PoolSession, root: Path, *, recovering: bool = True
    ) -> None:
        self._connection = connection
        self._session = session
        self._root = root
        self._recovering = recovering
        self._numbers = itertools.count()
        self._stores: list[Storage] = []
        self.count = 0

    def make(self) -> Comparison:
        self.count += 1
        clock = SimClock()
        self._reset_database()
        postgres: Storage = PostgresStore(self._session, poke=PokePolicy(mode="off"))
        journal = self._create_and_open_journal(clock)
        backends = [
            Backend("postgres", postgres, lambda: postgres),
            Backend("journal", journal, lambda: journal),
        ]
        if self._recovering:
            path = self._create_journal()
            recovering = RecoveringStore(lambda: self._open(path, clock))
            self._stores.append(recovering)
            backends.append(Backend("recovering", recovering, lambda: recovering.owner))
        return Comparison(backends, clock)

    def close(self, comparison: Comparison) -> None:
        """Close the journals and delete their files."""
        while self._stores:
            self._stores.pop().close()
        for path in self._root.iterdir():
            shutil.rmtree(path)

    def _create_and_open_journal(self, clock: SimClock) -> Storage:
        store = self._open(self._create_journal(), clock)
        self._stores.append(store)
        return store

    def _create_journal(self) -> str:
        path = str(self._root / f"store-{next(self._numbers)}")
        create_store(path, now_ms=0, retention=Retention(), durability="write", validated_filesystem=True)
        return path

    def _open(self, path: str, clock: SimClock) -> JournalStore:
        options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
        return JournalStore(open_journal(path, options), now=clock.now())

    def _reset_database(self) -> None:
        clear_tables(self._connection)
        self._connection.execute(
            "SELECT setval(pg_get_serial_sequence('belay_jobs', 'id'), %s, false)", (FIRST_ID,)
        )


@contextmanager
def comparison_factory(
    params: Mapping[str, str], root: Path, *, recovering: bool = True
) -> Iterator[ComparisonFactory]:
    """Migrate an existing, empty database and yield a factory that uses it."""
    root.mkdir(exist_ok=True)
    session = PoolSession(params, PoolOptions(size=2))
    try:
        with psycopg.connect(**params, autocommit=True) as connection:  # type: ignore[arg-type]
            schema.migrate(connection)
            yield ComparisonFactory(connection, session, root, recovering=recovering)
    finally:
        session.close()
