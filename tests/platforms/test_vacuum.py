"""A transaction that stays open keeps vacuum from removing what has ended (field lesson 44)."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import psycopg

from django_belay.storage.postgres.statements import statement
from tests.platforms.scenario import Scene

DEAD = 20_000


def test_claims_pass_the_dead_rows_behind_an_old_snapshot_once(scene: Scene) -> None:
    with scene.connect() as old, scene.connect() as connection:
        old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        old.execute("SELECT count(*) FROM belay_jobs")
        load(connection)
        before = pages_of_a_claim(connection)
        end(connection)
        connection.execute("VACUUM belay_jobs")
        # A page holds many rows, and each is looked at for the queue alone.
        assert pages_of_a_claim(connection) - before < DEAD / 10
        scene.start_worker()
        scene.put_in(2)
        connection.execute("DELETE FROM belay_jobs WHERE kind = 'dead'")
        scene.assert_all_is_well()


def load(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, ready_at, inserted_at)"
        " SELECT 'dead', 'dead', now() - make_interval(secs => n), now() FROM generate_series(1, %s) AS n",
        (DEAD + 200,),
    )
    connection.execute("ANALYZE belay_jobs")


def end(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "UPDATE belay_jobs SET state = 'succeeded', finished_at = now() WHERE id IN"
        " (SELECT id FROM belay_jobs WHERE kind = 'dead' ORDER BY ready_at LIMIT %s)",
        (DEAD,),
    )


def pages_of_a_claim(connection: psycopg.Connection[Any]) -> int:
    now = datetime.now(UTC)
    params = {
        "queues": ["dead"], "takes": [100], "limited": [], "lease_until": now, "leased_by": "n:1:1", "now": now,
    }  # fmt: skip
    with connection.transaction(force_rollback=True):
        explain = "EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) " + statement("claim")
        row = connection.execute(explain.encode(), params).fetchone()
    assert row is not None
    plan = row[0][0]["Plan"]
    return int(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
