"""Fixtures for storage tests. A test that uses ``store`` runs once per storage backend.

PostgreSQL tests bypass Django. They reach a dedicated database through the worker's connection pool, so they
can use concurrent connections.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from django_belay.contract.notification import PokePolicy
from django_belay.engine.clock import SystemClock
from django_belay.storage.base import Storage
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres import claims, grouping, lines, schema
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.backends import clear_tables
from tests.behaviour.recovering import RecoveringStore
from tests.behaviour.rpc_server import served
from tests.behaviour.supervised import MakeChild, Supervised
from tests.behaviour.workbench import Workbench


@pytest.fixture
def clock() -> SimClock:
    return SimClock()


# Tests that request one of these fixtures run only on PostgreSQL.
POSTGRES_ONLY_FIXTURES = frozenset(
    {"behaviour_params", "connection", "make_postgres_store", "postgres_server"}
)


# Tests that request one of these fixtures skip the "recovering" store, which keeps reopening the journal.
SINGLE_OWNER_FIXTURES = frozenset({"make_child", "one_owner"})


@pytest.fixture
def one_owner() -> None:
    """Skip the "recovering" store, for tests that would be too slow on it or that rely on in-memory state.

    For example, a pruned job stays on disk until compaction, so it reappears when the journal is reopened.
    """


#: The tier markers of the parameters of ``store``. The engine's tests depend less on the backend.
STORE_MARKS = {"postgres": pytest.mark.merge, "remote": pytest.mark.merge, "recovering": pytest.mark.release}
ENGINE_STORE_MARKS = {**STORE_MARKS, "remote": pytest.mark.release}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize ``store`` with every backend that supports the test's other fixtures."""
    if "store" in metafunc.fixturenames:
        requested = set(metafunc.definition.fixturenames)
        storages = ["postgres"] if POSTGRES_ONLY_FIXTURES & requested else ["postgres", "journal", "remote"]
        if "journal" in storages and not SINGLE_OWNER_FIXTURES & requested:
            storages.append("recovering")
        marks = ENGINE_STORE_MARKS if metafunc.definition.path.parent.name == "engine" else STORE_MARKS
        cases = [pytest.param(name, marks=marks.get(name, ())) for name in storages]
        metafunc.parametrize("store", cases, indirect=True)


@pytest.fixture
def store(request: pytest.FixtureRequest) -> Storage:
    """An empty storage backend."""
    return request.getfixturevalue(f"{request.param}_store")


@pytest.fixture(scope="session")
def journal_template(tmp_path_factory: pytest.TempPathFactory) -> str:
    """An empty journal to copy."""
    root = str(tmp_path_factory.mktemp("template") / "store")
    create_store(root, now_ms=0, retention=Retention(), durability="write", validated_filesystem=True)
    return root


@pytest.fixture
def own_journal(journal_template: str, tmp_path: Path, clock: SimClock) -> Callable[[], JournalStore]:
    """A function that opens the test's journal, with this process as the journal owner."""
    root = shutil.copytree(journal_template, str(tmp_path / "store"))
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    return lambda: JournalStore(open_journal(root, options), now=clock.now())


@pytest.fixture
def journal_store(own_journal: Callable[[], JournalStore]) -> Iterator[JournalStore]:
    store = own_journal()
    yield store
    store.close()


@pytest.fixture
def recovering_store(own_journal: Callable[[], JournalStore]) -> Iterator[RecoveringStore]:
    store = RecoveringStore(own_journal)
    yield store
    store.close()


@pytest.fixture
def remote_store(own_journal: Callable[[], JournalStore]) -> Iterator[RemoteStore]:
    """The journal accessed over RPC. ``tmp_path`` can exceed the 108-byte limit on socket paths."""
    with (
        tempfile.TemporaryDirectory(prefix="belay-") as directory,
        served(own_journal(), Path(directory) / "s") as store,
    ):
        yield store


@pytest.fixture
def make_child(store: Storage) -> Iterator[MakeChild]:
    """A factory for in-process workers that run ``function`` as kind ``k``. Keywords are worker options."""
    workers: list[Supervised] = []

    def make(
        function: Callable[..., Any],
        definition: dict[str, Any] | None = None,
        *,
        once: bool = False,
        hooks: dict[str, Any] | None = None,
        **options: Any,
    ) -> Supervised:
        clock: Any = SystemClock()
        bench = Workbench(store, clock, **{"busy_poll_s": 0.01, "idle_poll_s": 0.05, **options})
        bench.define(function, **definition or {})
        bench.hook(**{"wants_start": lambda: False, **(hooks or {})})
        workers.append(Supervised(bench, once=once))
        return workers[-1]

    yield make
    for worker in workers:
        worker.stop()


@pytest.fixture(scope="session")
def behaviour_params(postgres_server: PostgresServer) -> Iterator[dict[str, str]]:
    """The psycopg parameters of a migrated database dedicated to these tests."""
    with fresh_database(postgres_server, "belay_behaviour") as database:
        with psycopg.connect(database.dsn, autocommit=True) as connection:
            schema.migrate(connection)
            # Tests use smaller numbers as the IDs of jobs that do not exist.
            connection.execute("ALTER SEQUENCE belay_jobs_id_seq RESTART 10000000")
        yield database.parameters


@pytest.fixture
def connection(behaviour_params: dict[str, str]) -> Iterator[psycopg.Connection[Any]]:
    """An autocommit connection outside the store's pool, for inspecting and modifying rows directly."""
    with psycopg.connect(**behaviour_params, autocommit=True) as connection:
        yield connection


@pytest.fixture(scope="session")
def clear_database(behaviour_params: dict[str, str]) -> Iterator[Callable[[], None]]:
    """A function that empties the tables over one shared connection, because connecting is slow."""

    def connect() -> psycopg.Connection[Any]:
        connection = psycopg.connect(**behaviour_params, autocommit=True)
        connection.execute("SET lock_timeout = '20s'")
        return connection

    def clear() -> None:
        nonlocal connection
        try:
            connection.execute("SELECT")
        except psycopg.Error:  # A test restarted the server or terminated its sessions.
            connection.close()
            connection = connect()
        clear_tables(connection)

    connection = connect()
    yield clear
    connection.close()


@pytest.fixture
def empty_tables(clear_database: Callable[[], None]) -> None:
    clear_database()


@pytest.fixture
def make_postgres_store(
    behaviour_params: dict[str, str], empty_tables: None
) -> Iterator[Callable[..., PostgresStore]]:
    """A factory for stores that each have their own pool. Keywords are passed to ``PoolOptions``."""
    sessions: list[PoolSession] = []

    def make(*, poke: PokePolicy | None = None, **options: Any) -> PostgresStore:
        session = PoolSession(behaviour_params, PoolOptions(**{"size": 8, **options}))
        sessions.append(session)
        return PostgresStore(session, poke=poke, listen_params=behaviour_params)

    yield make
    for session in sessions:
        session.close()


@pytest.fixture
def postgres_store(make_postgres_store: Callable[..., PostgresStore]) -> PostgresStore:
    return make_postgres_store()


@pytest.fixture
def short_lock_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Speed up tests that wait for a lock timeout."""
    monkeypatch.setattr(grouping, "MAX_WAIT_MS", 50)
    monkeypatch.setattr(claims, "MAX_WAIT_MS", 50)


@pytest.fixture
def long_lock_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent lock timeouts caused by a slow machine."""
    monkeypatch.setattr(grouping, "MAX_WAIT_MS", 20_000)
    monkeypatch.setattr(claims, "MAX_WAIT_MS", 20_000)
    monkeypatch.setattr(lines, "MAX_WAIT_MS", 20_000)


@pytest.fixture
def retry_delays(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """A list with one entry for each transaction that was retried, for example after a deadlock."""
    delays: list[float] = []
    monkeypatch.setattr(PoolSession, "pause", lambda _, seconds: delays.append(seconds))
    return delays


@pytest.fixture
def read_notifications(connection: psycopg.Connection[Any]) -> Callable[[], list[str]]:
    """A function that returns the payloads of the notifications sent since its previous call."""
    payloads: list[str] = []
    connection.add_notify_handler(lambda notification: payloads.append(notification.payload))
    connection.execute("LISTEN belay_belay_behaviour")

    def read() -> list[str]:
        # Notifications arrive in commit order, so this marker arrives after all earlier ones.
        connection.execute("NOTIFY belay_belay_behaviour, 'marker'")
        *received, marker = payloads
        assert marker == "marker"
        payloads.clear()
        return received

    return read
