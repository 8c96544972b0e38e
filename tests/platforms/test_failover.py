"""A primary that is lost, and one that is a primary no more (field lessons 1 to 9)."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from django_belay.testing.embedded import Cluster, start_cluster
from tests.integration.workers import eventually
from tests.platforms.bouncer import Bouncer
from tests.platforms.scenario import Scene, scene_on


@pytest.fixture
def pair() -> Iterator[tuple[Cluster, Cluster]]:
    """A primary whose commits wait for its standby."""
    primary = start_cluster()
    standby = start_cluster(copy_of=primary.dsn)
    with psycopg.connect(primary.dsn, autocommit=True) as connection:
        connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        connection.execute("SELECT pg_reload_conf()")
    yield primary, standby
    standby.stop()
    primary.stop()


def test_a_promoted_standby_takes_over(pair: tuple[Cluster, Cluster], tmp_path: Path) -> None:
    """One worker is told both addresses, another goes through a pooler that is pointed at the new primary."""
    primary, standby = pair
    both = make_conninfo(
        primary.dsn, host=f"{primary.base},{standby.base}", target_session_attrs="read-write"
    )
    bouncer = Bouncer(primary)
    try:
        with scene_on(both, tmp_path, "scene") as scene:
            workers = [scene.start_worker(), scene.start_worker(bouncer.dsn(primary.dsn + " dbname=scene"))]
            scene.put_in(3)
            eventually(scene.has_ended)
            crash(primary)
            # Behind the pooler a claim may just wait there, and its worker has nothing to say yet.
            workers[0].await_log("no claims until the storage answers")
            standby.promote()
            bouncer.point_at(standby)
            bouncer.command("RELOAD")
            scene.put_in(3)
            scene.assert_all_is_well()
    finally:
        bouncer.close()


def crash(cluster: Cluster) -> None:
    """No farewell, no checkpoint."""
    pid = cluster.find_pid()
    assert pid is not None
    os.kill(pid, signal.SIGQUIT)
    eventually(lambda: cluster.find_pid() is None, what="the end of the primary")


def test_connections_that_stay_read_only_are_given_up(scene: Scene) -> None:
    """As after a failover that leaves them open, or when a provider lifts the ban that a full disk had brought."""
    worker = scene.start_worker()
    with scene.connect() as connection:
        name = connection.info.dbname
        connection.execute(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on'.encode())
        connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s AND pid <> pg_backend_pid()",
            (name,),
        )
        worker.await_log("read-only transaction")
        connection.execute(f'ALTER DATABASE "{name}" RESET default_transaction_read_only'.encode())
    scene.put_in(2)
    scene.assert_all_is_well()
