"""The statistics name whatever keeps vacuum from removing dead rows, even to a role without privileges."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from django_belay.problems import rules
from django_belay.storage.postgres.runtime import RuntimeMixin
from django_belay.storage.postgres.statements import statement
from django_belay.testing.embedded import Cluster, start_cluster
from soak.clusters import start_standby
from tests.integration.workers import eventually

HOLD = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"


@pytest.fixture(scope="module")
def primary() -> Iterator[Cluster]:
    cluster = start_cluster()
    for sql in (
        "ALTER SYSTEM SET max_prepared_transactions = 1",
        "ALTER SYSTEM SET hot_standby_feedback = on",
        "ALTER SYSTEM SET wal_receiver_status_interval = 1",
        "CREATE ROLE site LOGIN",
        "CREATE DATABASE other",
        "CREATE TABLE belay_jobs (id int) WITH (autovacuum_enabled = false)",
    ):
        execute(cluster, sql)
    cluster.restart("fast")
    yield cluster
    cluster.stop()


def connect(cluster: Cluster, **options: Any) -> psycopg.Connection[Any]:
    return psycopg.connect(cluster.dsn, autocommit=True, **options)


def execute(cluster: Cluster, sql: str) -> None:
    with connect(cluster) as connection:
        connection.execute(sql.encode())


def advise(primary: Cluster) -> str:
    """Return the advice that an ordinary role gets about many dead rows."""
    execute(primary, "INSERT INTO belay_jobs VALUES (1)")
    with connect(primary, user="site") as connection:
        session = SimpleNamespace(run=lambda name: connection.execute(statement(name)).fetchall())
        store: Any = SimpleNamespace(session=session)
        [problem] = rules._postgres({**RuntimeMixin.stats(store), "dead_rows": 10**6})
    return problem.text


def test_session_of_another_role(primary: Cluster) -> None:
    with connect(primary, application_name="nightly") as older, connect(primary) as newer:
        older.execute(HOLD)
        advise(primary)
        newer.execute(HOLD)
        text = advise(primary)
        assert f"nightly, process {older.info.backend_pid} (2 transactions old)" in text
        assert f"pg_terminate_backend({older.info.backend_pid})" in text
        assert "VACUUM" not in text
        assert "SELECT 1" not in text


def test_writer_is_named_instead_of_the_snapshots_that_wait_for_it(primary: Cluster) -> None:
    with connect(primary) as reader, connect(primary, application_name="import") as writer:
        writer.execute("BEGIN; INSERT INTO belay_jobs VALUES (1)")
        advise(primary)
        reader.execute(HOLD)
        assert "Its holder is import," in advise(primary)


def test_writer_in_another_database_is_named_instead_of_a_bystander(primary: Cluster) -> None:
    with connect(primary) as reader, connect(primary, dbname="other", application_name="shell") as writer:
        writer.execute("BEGIN; SELECT pg_current_xact_id()")
        advise(primary)
        reader.execute(HOLD)
        text = advise(primary)
        assert f"Its holder is shell, process {writer.info.backend_pid} in database other (" in text
        assert f"pg_terminate_backend({writer.info.backend_pid})" in text
        writer.execute("ROLLBACK")
        assert f"pg_terminate_backend({reader.info.backend_pid})" in advise(primary)


def test_prepared_transaction_in_another_database(primary: Cluster) -> None:
    with connect(primary) as reader, connect(primary, dbname="other") as writer:
        writer.execute("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'transfer'")
        reader.execute(HOLD)
        text = advise(primary)
        writer.execute("ROLLBACK PREPARED 'transfer'")
    assert "Its holder is prepared transaction transfer in database other (" in text


def test_other_database_and_transaction_without_snapshot_are_ignored(primary: Cluster) -> None:
    with connect(primary, dbname="other") as other, connect(primary, user="site") as own:
        other.execute(HOLD)
        own.execute("BEGIN; SELECT 1")
        assert "Run VACUUM" in advise(primary)


def test_long_transaction_is_reported_although_another_view_is_unreadable(
    primary: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "OLD_TRANSACTION_S", 0.0)
    monkeypatch.setattr(rules, "MAX_DEAD_ROWS", 10**6)
    execute(primary, "REVOKE SELECT ON pg_replication_slots FROM PUBLIC")
    try:
        with connect(primary, user="site", application_name="nightly") as own:
            own.execute(HOLD)
            assert "A transaction from nightly has been open" in advise(primary)
    finally:
        execute(primary, "GRANT SELECT ON pg_replication_slots TO PUBLIC")


def test_prepared_transaction(primary: Cluster) -> None:
    execute(primary, "BEGIN; INSERT INTO belay_jobs VALUES (1); PREPARE TRANSACTION 'transfer'")
    text = advise(primary)
    execute(primary, "ROLLBACK PREPARED 'transfer'")
    assert "Its holder is prepared transaction transfer (" in text
    assert "VACUUM" not in text


def test_replica_and_its_slot(primary: Cluster) -> None:
    standby = start_standby(primary)
    try:
        with connect(standby) as report:
            report.execute(HOLD)
            eventually(lambda: "Its holder is replica walreceiver, process" in advise(primary))
            assert "hot_standby_feedback" in advise(primary)
        execute(primary, "SELECT pg_create_physical_replication_slot('reports')")
        execute(standby, "ALTER SYSTEM SET primary_slot_name = 'reports'")
        execute(standby, "SELECT pg_reload_conf()")
        eventually(lambda: "Its holder is replication slot reports (" in advise(primary))
    finally:
        standby.stop()
    eventually(lambda: "pg_drop_replication_slot" in advise(primary))
    execute(primary, "SELECT pg_drop_replication_slot('reports')")
    assert "Run VACUUM" in advise(primary)
