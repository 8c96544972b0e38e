"""Creating, upgrading and checking the belay_* tables (§1, §3)."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from importlib.resources import files
from typing import Any

import psycopg
import pytest

from django_belay.exceptions import ContractTooNew, SchemaError, SchemaMissing, SchemaTooOld
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.pool import PoolSession
from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.integration.workers import eventually

pytestmark = pytest.mark.postgres

Connection = psycopg.Connection[Any]


@pytest.fixture
def params(postgres_server: PostgresServer) -> Iterator[dict[str, str]]:
    """The connection parameters of an empty database."""
    with fresh_database(postgres_server, "belay_schema") as database:
        yield database.parameters


@pytest.fixture
def connection(params: dict[str, str]) -> Iterator[Connection]:
    with psycopg.connect(**params, autocommit=True) as connection:
        yield connection


@pytest.fixture
def session(params: dict[str, str]) -> Iterator[PoolSession]:
    session = PoolSession(params)
    yield session
    session.close()


def create_wire_tables(connection: Connection, version: int) -> None:
    """Create only the wire contract's tables at ``version``, as another SDK would, and insert jobs."""
    scripts = files("django_belay.storage.postgres").joinpath("schema", "wire")
    for script in sorted(scripts.iterdir(), key=lambda entry: entry.name):
        if int(script.name[:4]) <= version:
            connection.execute(script.read_text().encode())
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, inserted_at) SELECT 'MyApp.Mailer', 'default', '2030-01-01Z' "
        "FROM generate_series(1, 50)"
    )


def row_versions(connection: Connection) -> list[Any]:
    """Return each job with its ``ctid`` and ``xmin``, which change whenever the row is written."""
    return connection.execute("SELECT j.ctid, j.xmin, j.* FROM belay_jobs AS j ORDER BY j.id").fetchall()


def catalog(connection: Connection) -> list[Any]:
    return (
        connection.execute(
            "SELECT c.relname, c.relkind, c.reloptions::text, pg_get_indexdef(i.indexrelid), i.indisvalid "
            "FROM pg_class AS c LEFT JOIN pg_index AS i ON i.indexrelid = c.oid "
            r"WHERE c.relname LIKE 'belay\_%' ORDER BY 1"
        ).fetchall()
        + connection.execute(
            "SELECT table_name, column_name, data_type, is_nullable, column_default FROM information_schema.columns "
            r"WHERE table_name LIKE 'belay\_%' ORDER BY 1, ordinal_position"
        ).fetchall()
    )


def test_migrate_creates_the_schema_and_is_idempotent(connection: Connection, session: PoolSession) -> None:
    planned = schema.migrate(connection, plan=True)
    assert connection.execute("SELECT to_regclass('belay_meta')").fetchone() == (None,)
    assert schema.migrate(connection) == planned
    assert schema.migrate(connection) == []
    schema.check(session)
    assert connection.execute("SELECT version, contract_major FROM belay_meta ORDER BY 1").fetchall() == [
        (1, 1),
        (2, 1),
        (3, 1),
    ]


def test_indexes_match_the_wire_contract(connection: Connection) -> None:
    schema.migrate(connection)
    definitions = dict(
        connection.execute(
            "SELECT indexname, indexdef FROM pg_indexes WHERE tablename = 'belay_jobs'"
        ).fetchall()
    )
    for name, columns, unique in (
        ("belay_jobs_claim_idx", "(queue, priority, ready_at, id) WHERE (state = 'ready'::text)", False),
        ("belay_jobs_await_due_idx", "(queue, ready_at) WHERE ((state = 'awaiting'::text) AND (ready_at IS NOT NULL))", False),
        ("belay_jobs_await_wake_idx", "(await_scope, await_name) WHERE (state = 'awaiting'::text)", False),
        ("belay_jobs_lease_idx", "(lease_until) WHERE (state = 'running'::text)", False),
        ("belay_jobs_workflow_idx", "(workflow_id) WHERE (workflow_id IS NOT NULL)", False),
        ("belay_jobs_parent_idx", "(parent_id) WHERE (parent_id IS NOT NULL)", False),
        ("belay_jobs_prune_idx", "(state, finished_at) WHERE (finished_at IS NOT NULL)", False),
        ("belay_jobs_cron_slot_idx", "(cron_name, cron_slot) WHERE (cron_name IS NOT NULL)", True),
        ("belay_jobs_unique_incomplete_idx", "(unique_key) WHERE ((unique_key IS NOT NULL) AND (unique_mode = 'incomplete'::text) AND", True),
        ("belay_jobs_unique_window_idx", "(unique_key) WHERE ((unique_key IS NOT NULL) AND (unique_mode = ANY (ARRAY['window'::text, 'always'::text])))", True),
    ):  # fmt: skip
        assert columns in definitions[name], definitions[name]
        assert ("UNIQUE" in definitions[name]) == unique


@pytest.mark.parametrize("version", [1, 2, 3])
def test_elixir_database_is_adopted_without_rewriting_rows(
    connection: Connection, session: PoolSession, params: dict[str, str], version: int
) -> None:
    create_wire_tables(connection, version)
    before = row_versions(connection)
    titles = schema.migrate(connection)
    assert row_versions(connection) == before
    assert sum(title.startswith("wire migration") for title in titles) == 3 - version
    schema.check(session)
    adopted = catalog(connection)
    connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    schema.migrate(connection)
    assert catalog(connection) == adopted


def test_migrate_adds_no_columns_to_wire_tables(connection: Connection) -> None:
    create_wire_tables(connection, 3)
    columns = "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = 'public'"
    before = set(connection.execute(columns.encode()).fetchall())
    schema.migrate(connection)
    added = set(connection.execute(columns.encode()).fetchall()) - before
    assert added
    assert all(table.startswith("belay_x_") for table, _ in added)


@pytest.mark.parametrize("version", [4, 99])
def test_newer_schema_of_the_same_contract_is_accepted(
    connection: Connection, session: PoolSession, version: int
) -> None:
    create_wire_tables(connection, 3)
    connection.execute("INSERT INTO belay_meta VALUES (%s, 1)", (version,))
    connection.execute("ALTER TABLE belay_jobs ADD COLUMN future_column text")
    assert all(title.startswith(("own ", "storage ")) for title in schema.migrate(connection))
    schema.check(session)


def test_newer_contract_is_rejected_without_changes(connection: Connection, session: PoolSession) -> None:
    create_wire_tables(connection, 3)
    connection.execute("INSERT INTO belay_meta VALUES (4, 2)")
    before = catalog(connection)
    for call in (lambda: schema.migrate(connection), lambda: schema.check(session)):
        with pytest.raises(
            ContractTooNew, match=r"contract version 2, .* only version 1\. Upgrade django-belay"
        ):
            call()
    assert catalog(connection) == before


def test_check_rejects_an_empty_database(session: PoolSession) -> None:
    with pytest.raises(
        SchemaMissing, match=r"'belay_schema' has no belay_\* tables\. Run 'manage.py belay_migrate'"
    ):
        schema.check(session)


@pytest.mark.parametrize("version", [1, 2])
def test_check_rejects_an_older_schema(connection: Connection, session: PoolSession, version: int) -> None:
    create_wire_tables(connection, version)
    with pytest.raises(
        SchemaTooOld, match=rf"schema version {version}, but version 3 or later is required\. Run"
    ):
        schema.check(session)


def test_check_rejects_missing_extension_tables(connection: Connection, session: PoolSession) -> None:
    create_wire_tables(connection, 3)
    with pytest.raises(SchemaTooOld, match=r"is missing belay_x_\* tables or indexes"):
        schema.check(session)


def test_index_build_does_not_block_writes(connection: Connection, params: dict[str, str]) -> None:
    """Without CONCURRENTLY, the build would wait for the open transaction and block later writes."""
    create_wire_tables(connection, 3)
    failures: list[Exception] = []
    with psycopg.connect(**params) as writer, psycopg.connect(**params, autocommit=True) as later:
        writer.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', '2030-01-01Z')")
        later.execute("SET lock_timeout = '5s'")
        thread = threading.Thread(target=migrate_into, args=(params, failures))
        thread.start()
        wait_for_build(later)
        later.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', '2030-01-01Z')")
        writer.commit()
        thread.join(60)
    assert failures == []
    assert schema.migrate(connection) == []


def wait_for_build(connection: Connection) -> None:
    query = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() "
        "AND query LIKE '%CREATE INDEX%' AND state = 'active' AND wait_event_type = 'Lock' "
        "AND pid <> pg_backend_pid()"
    )
    eventually(lambda: connection.execute(query).fetchone(), what="a blocked index build")


def migrate_into(params: dict[str, str], failures: list[Exception]) -> None:
    try:
        with psycopg.connect(**params, autocommit=True) as connection:
            schema.migrate(connection)
    except Exception as error:
        failures.append(error)


@pytest.mark.first_case
@pytest.mark.parametrize("pooled", [False, True], ids=["direct", "pooled"])
@pytest.mark.parametrize("version", [0, 3], ids=["empty", "with rows"])
def test_concurrent_migrations_succeed(
    connection: Connection,
    params: dict[str, str],
    version: int,
    pooled: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if pooled:  # Behind a pooler, a second connection holds the migration lock.
        monkeypatch.setattr(schema, "is_pooled", lambda connection: True)
    if version:
        create_wire_tables(connection, version)
    failures: list[Exception] = []
    threads = [threading.Thread(target=migrate_into, args=(params, failures)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert failures == []
    assert schema.migrate(connection) == []
    assert connection.execute("SELECT count(*) FROM belay_meta").fetchone() == (3,)


@pytest.mark.parametrize("rows", [True, False])
def test_invalid_index_is_rebuilt(connection: Connection, session: PoolSession, rows: bool) -> None:
    schema.migrate(connection)
    if rows:
        connection.execute(
            "INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', '2030-01-01Z')"
        )
    connection.execute(
        "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'belay_x_jobs_ready_idx'::regclass"
    )
    assert schema.migrate(connection) == ["own index belay_x_jobs_ready_idx (invalid: again)"]
    assert schema.migrate(connection) == []


def test_only_empty_tables_are_indexed_inside_a_transaction(
    connection: Connection,
) -> None:
    with connection.transaction():
        schema.migrate(connection)
    assert schema.migrate(connection) == []
    connection.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', '2030-01-01Z')")
    connection.execute("DROP INDEX belay_x_jobs_ready_idx")
    with (
        pytest.raises(SchemaError, match=r"Cannot build index .* inside a transaction"),
        connection.transaction(),
    ):
        schema.migrate(connection)
    assert schema.migrate(connection) == ["own index belay_x_jobs_ready_idx"]


def test_migration_lock_is_released(connection: Connection) -> None:
    schema.migrate(connection)
    assert count_locks(connection) == 0


def count_locks(connection: Connection) -> int:
    row = connection.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'").fetchone()
    assert row is not None
    return int(row[0])


def test_no_session_lock_is_taken_behind_a_pooler(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pooler may give the session to another client between statements."""
    monkeypatch.setattr(schema, "is_pooled", lambda connection: True)
    taken: list[Any] = []

    def record_locks(migrating: Connection, step: schema.MigrationStep, source: object) -> None:
        taken.extend(
            migrating.execute(
                "SELECT pid = pg_backend_pid() FROM pg_locks WHERE locktype = 'advisory' AND granted"
            )
        )

    monkeypatch.setattr(schema, "_apply", record_locks)
    schema.migrate(connection)
    assert set(taken) == {(False,)}
    assert count_locks(connection) == 0


def test_autovacuum_is_tuned_for_the_jobs_table(connection: Connection) -> None:
    schema.migrate(connection)
    row = connection.execute("SELECT reloptions FROM pg_class WHERE oid = 'belay_jobs'::regclass").fetchone()
    assert row is not None
    assert {"autovacuum_vacuum_scale_factor=0.01", "autovacuum_vacuum_cost_delay=0"} <= set(row[0])
