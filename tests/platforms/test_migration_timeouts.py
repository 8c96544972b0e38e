"""Migrations outlast the server's timeouts, and leave them in force for every other statement."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres import schema, timeouts
from soak.bouncer import SERVER_CONNECTIONS
from tests.integration.workers import eventually
from tests.platforms.scenario import Scenario

Connection = psycopg.Connection[Any]

INDEX = "belay_x_jobs_retrying_idx"
TIMEOUTS = ("statement_timeout", "lock_timeout", "transaction_timeout", "idle_in_transaction_session_timeout")
WAITING = """
    SELECT pid FROM pg_stat_activity
     WHERE datname = current_database() AND wait_event_type = 'Lock' AND clock_timestamp() - query_start > %s::interval
"""


@pytest.fixture
def admin(scenario: Scenario) -> Iterator[Connection]:
    """A connection without timeouts to a database that has a job and lacks an index."""
    with psycopg.connect(scenario.dsn, autocommit=True) as connection:
        connection.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', now())")
        connection.execute(f"DROP INDEX {INDEX}")
        yield connection


@pytest.fixture
def blocker(scenario: Scenario, admin: Connection) -> Iterator[Connection]:
    """A second connection without timeouts. Later connections have all of them."""
    with psycopg.connect(scenario.dsn) as connection:
        for name in TIMEOUTS:
            admin.execute(f"ALTER DATABASE {admin.info.dbname} SET {name} = '2s'")
        yield connection


@pytest.fixture(params=["direct", "pooled"])
def client(request: pytest.FixtureRequest, scenario: Scenario, blocker: Connection) -> Iterator[Connection]:
    dsn = request.getfixturevalue("bouncer").dsn(scenario.dsn) if request.param == "pooled" else scenario.dsn
    with psycopg.connect(dsn, autocommit=True) as connection:
        yield connection
        assert read_timeouts(connection) == {"2s"}
    with ExitStack() as stack:  # Occupy each of the pooler's server connections.
        for _ in range(SERVER_CONNECTIONS):
            assert read_timeouts(stack.enter_context(psycopg.connect(dsn))) == {"2s"}


def read_timeouts(connection: Connection) -> set[str]:
    query = "SELECT current_setting(name) FROM unnest(%s::text[]) AS name"
    return {value for (value,) in connection.execute(query, [list(TIMEOUTS)])}


def start_report(connection: Connection) -> None:
    """Hold a snapshot, which a concurrent index build waits for."""
    connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    connection.execute("SELECT count(*) FROM belay_meta")


def wait_until_blocked(admin: Connection, migration: Future[Any], duration: str) -> None:
    eventually(lambda: migration.done() or admin.execute(WAITING, [duration]).fetchone())


def is_valid(admin: Connection) -> list[Any]:
    return admin.execute(
        "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%s)", [INDEX]
    ).fetchall()


def test_index_build_outlasts_the_timeouts(
    admin: Connection, blocker: Connection, client: Connection
) -> None:
    start_report(blocker)
    with ThreadPoolExecutor() as pool, blocker:
        migration = pool.submit(schema.migrate, client)
        wait_until_blocked(admin, migration, "2.2 s")
    assert migration.result() == [f"own index {INDEX}"]
    assert is_valid(admin) == [(True,)]


@pytest.mark.parametrize("client", ["pooled"], indirect=True)
def test_table_change_outlasts_the_timeouts(
    admin: Connection, blocker: Connection, client: Connection
) -> None:
    admin.execute("ALTER TABLE belay_rate RESET (fillfactor)")
    blocker.execute("LOCK belay_rate IN SHARE UPDATE EXCLUSIVE MODE")  # As vacuum does.
    with ThreadPoolExecutor() as pool, blocker:
        migration = pool.submit(schema.migrate, client)
        wait_until_blocked(admin, migration, "2.2 s")
    assert "storage parameters of belay_rate" in migration.result()


def test_failed_build_leaves_no_index(admin: Connection, blocker: Connection, client: Connection) -> None:
    start_report(blocker)
    with ThreadPoolExecutor() as pool, blocker:
        migration = pool.submit(schema.migrate, client)
        wait_until_blocked(admin, migration, "0 s")
        admin.execute(f"SELECT pg_cancel_backend(pid) FROM ({WAITING}) AS waiting", ["0 s"])
        with pytest.raises(psycopg.errors.QueryCanceled):
            migration.result(timeout=60)
    assert is_valid(admin) == []


@pytest.mark.parametrize("client", ["pooled"], indirect=True)
def test_failed_statement_leaves_no_settings_in_the_pool(client: Connection) -> None:
    source = client.info.get_parameters()
    with pytest.raises(psycopg.errors.UndefinedObject):
        timeouts.execute_through_pooler(
            source, "DROP INDEX CONCURRENTLY missing", timeouts.find_timeouts(client)
        )
    assert read_timeouts(client) == {"2s"}


def test_invalid_index_is_replaced(admin: Connection, client: Connection) -> None:
    schema.migrate(admin)
    admin.execute("UPDATE pg_index SET indisvalid = false WHERE indexrelid = to_regclass(%s)", [INDEX])
    schema.migrate(client)
    assert is_valid(admin) == [(True,)]


def test_values_that_the_session_set_are_restored(admin: Connection) -> None:
    admin.execute("SET lock_timeout = '7s'")
    schema.migrate(admin)
    assert read_timeouts(admin) == {"0", "7s"}
    with admin.transaction():
        admin.execute("SET LOCAL lock_timeout = '9s'")
        schema.migrate(admin)
        assert read_timeouts(admin) == {"0", "9s"}
    assert read_timeouts(admin) == {"0", "7s"}
