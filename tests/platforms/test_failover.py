"""Workers recover when the primary server crashes or becomes read-only."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from django_belay.testing.embedded import Cluster, start_cluster
from soak.bouncer import Bouncer
from soak.clusters import Standby, start_standby
from tests.integration.workers import eventually
from tests.platforms.scenario import Scenario, create_scenario


@pytest.fixture
def pair() -> Iterator[tuple[Cluster, Standby]]:
    """Start a primary and a synchronous standby."""
    primary = start_cluster()
    standby = start_standby(primary)
    with psycopg.connect(primary.dsn, autocommit=True) as connection:
        connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        connection.execute("SELECT pg_reload_conf()")
        query = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        eventually(lambda: connection.execute(query).fetchone(), what="synchronous replication")
    yield primary, standby
    standby.stop()
    primary.stop()


def test_workers_switch_to_promoted_standby(
    pgbouncer_path: str, pair: tuple[Cluster, Standby], tmp_path: Path
) -> None:
    """One worker has both hosts in its connection string. The other uses a pooler that is reconfigured."""
    primary, standby = pair
    both = make_conninfo(
        primary.dsn, host=f"{primary.base},{standby.base}", target_session_attrs="read-write"
    )
    bouncer = Bouncer(pgbouncer_path, primary)
    try:
        with create_scenario(both, tmp_path, "scenario") as scenario:
            workers = [
                scenario.start_worker(),
                scenario.start_worker(bouncer.dsn(primary.dsn + " dbname=scenario")),
            ]
            scenario.insert_waves(3)
            eventually(scenario.has_finished)
            crash(primary)
            # Only the direct worker is certain to log the outage. PgBouncer may queue the other's claim.
            workers[0].await_log("Storage is unavailable; paused claiming jobs")
            standby.promote()
            bouncer.point_at(standby)
            bouncer.command("RELOAD")
            scenario.insert_waves(3)
            scenario.assert_completes()
    finally:
        bouncer.close()


def crash(cluster: Cluster) -> None:
    """Stop the server immediately, without a checkpoint."""
    pid = cluster.find_pid()
    assert pid is not None
    os.kill(pid, signal.SIGQUIT)
    eventually(lambda: cluster.find_pid() is None, what="the primary to exit")


def test_read_only_connections_are_replaced(scenario: Scenario) -> None:
    """Connections can stay read-only after a failover or after a provider lifts a full-disk restriction."""
    worker = scenario.start_worker()
    with scenario.connect() as connection:
        name = connection.info.dbname
        connection.execute(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on'.encode())
        connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s AND pid <> pg_backend_pid()",
            (name,),
        )
        worker.await_log("read-only transaction")
        connection.execute(f'ALTER DATABASE "{name}" RESET default_transaction_read_only'.encode())
    scenario.insert_waves(2)
    scenario.assert_completes()
