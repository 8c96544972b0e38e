"""Workers and clients behind PgBouncer in transaction mode."""

from __future__ import annotations

from contextlib import closing

import psycopg
import pytest

from django_belay.exceptions import StorageError, Unavailable
from django_belay.storage.postgres import pipeline, pool
from soak.bouncer import Bouncer, supports_prepared_statements
from tests.integration.workers import eventually
from tests.platforms.scenario import Scenario

NOT_PREPARED = "Prepared statements are disabled because a connection pooler was detected."
NOT_LISTENING = "The connection goes through a pooler, which may not deliver notifications."


@pytest.mark.merge
def test_pooler_is_detected_with_default_settings(scenario: Scenario, bouncer: Bouncer) -> None:
    through = bouncer.dsn(scenario.dsn)
    assert "up to date" in scenario.run("django", "belay_migrate", through=through)
    workers = [scenario.start_worker(through) for _ in range(2)]
    scenario.insert_waves(3)
    assert scenario.run("tests.platforms.client", through=through) == "64 of 64\n"
    scenario.assert_completes()
    for worker in workers:
        assert NOT_PREPARED in worker.log
        assert worker.log.count(NOT_LISTENING) == 1


def test_listen_dsn_bypasses_pooler(scenario: Scenario, bouncer: Bouncer) -> None:
    options = {"listen_dsn": scenario.dsn, "prepare": False}
    worker = scenario.start_worker(bouncer.dsn(scenario.dsn), options=options)
    scenario.insert_waves(2)
    with scenario.connect() as connection:
        query = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE application_name = 'belay listen' AND datname = current_database()"
        )
        eventually(lambda: connection.execute(query).fetchone() == (1,), what="one LISTEN connection")
    scenario.assert_completes()
    assert NOT_LISTENING not in worker.log


def test_prepared_statements_work_through_pooler(
    pgbouncer_path: str, scenario: Scenario, bouncer: Bouncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not supports_prepared_statements(pgbouncer_path):
        # Skip even under --require-tools: CI uses Debian's older version if it cannot build PgBouncer.
        pytest.skip("Prepared statements need PgBouncer 1.22 or later.")
    workers = [
        scenario.start_worker(bouncer.dsn(scenario.dsn), options={"prepare": "always"}) for _ in range(2)
    ]
    scenario.insert_waves(3)
    monkeypatch.setenv("BELAY_TEST_WORKER_OPTIONS", '{"STORAGE": {"OPTIONS": {"prepare": "always"}}}')
    assert scenario.run("tests.platforms.client", through=bouncer.dsn(scenario.dsn)) == "64 of 64\n"
    scenario.assert_completes()
    for worker in workers:
        assert NOT_PREPARED not in worker.log


@pytest.mark.parametrize("is_pooled", [False, True])
def test_statements_ignore_the_defaults_of_the_database(
    scenario: Scenario, bouncer: Bouncer, monkeypatch: pytest.MonkeyPatch, is_pooled: bool
) -> None:
    settings = "SELECT current_setting('transaction_isolation'), current_setting('array_nulls'), current_setting('jit')"
    texts = {"probe": (f"{settings}, $1::bytea[]", ("values",)), "fail": ("SELECT 1 / 0", ())}
    monkeypatch.setattr(pipeline, "numbered_statement", texts.get)
    monkeypatch.setattr(pipeline, "is_unprepared", lambda name: False)
    monkeypatch.setattr(pipeline, "is_generic", lambda name: name != "add")
    with scenario.connect() as connection:
        for setting in (
            "default_transaction_isolation = serializable",
            "array_nulls = off",
            "jit = on",
            "standard_conforming_strings = off",
            "bytea_output = escape",
        ):
            connection.execute(f'ALTER DATABASE "{connection.info.dbname}" SET {setting}'.encode())
    dsn = bouncer.dsn(scenario.dsn) if is_pooled else scenario.dsn
    params = {"values": [b"12\\\0", None]}
    expected = [("read committed", "on", "off", params["values"])]
    with closing(pool.PoolSession({"conninfo": dsn}, pool.PoolOptions(size=1, prepare=False))) as session:
        with pytest.raises(StorageError, match="division by zero"):
            session.run("fail")
        assert session.run("probe", params) == expected
        assert session.run_together(["probe"], params) == [expected]
        with psycopg.connect(dsn) as other:
            assert other.execute(settings.encode()).fetchall() == [("serializable", "off", "on")]


def test_pooler_replaces_a_read_only_server_connection(scenario: Scenario, bouncer: Bouncer) -> None:
    params = {"buckets": ["b"], "windows": [0], "amounts": [1]}
    source = {"conninfo": bouncer.dsn(scenario.dsn)}
    with scenario.connect() as connection:
        alter = f'ALTER DATABASE "{connection.info.dbname}"'
        connection.execute(f"{alter} SET default_transaction_read_only = on".encode())
        with closing(pool.PoolSession(source, pool.PoolOptions(size=1))) as session:
            session.run("read_clock")
            connection.execute(f"{alter} RESET ALL".encode())
            with pytest.raises(Unavailable, match="read-only"):
                session.run("debit_counters", params)
            session.run("debit_counters", params)
