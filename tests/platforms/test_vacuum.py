"""Claims remain usable while a long transaction prevents vacuum from removing dead rows."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import psycopg

from django_belay.storage.postgres.bookmark import mark_params
from django_belay.storage.postgres.statements import statement
from tests.platforms.scenario import Scenario

DEAD_ROWS = 20_000


def test_claim_cost_is_bounded_while_vacuum_is_blocked(scenario: Scenario) -> None:
    with scenario.connect() as old, scenario.connect() as connection:
        old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        old.execute("SELECT count(*) FROM belay_jobs")
        insert_jobs(connection)
        before = count_claim_pages(connection)
        finish_jobs(connection)
        connection.execute("VACUUM belay_jobs")
        # Each page holds many dead rows, and the claim should scan them only once.
        assert count_claim_pages(connection) - before < DEAD_ROWS / 10
        scenario.start_worker()
        scenario.insert_waves(2)
        connection.execute("DELETE FROM belay_jobs WHERE kind = 'dead'")
        scenario.assert_completes()


def insert_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, ready_at, inserted_at)"
        " SELECT 'dead', 'dead', now() - make_interval(secs => n), now() FROM generate_series(1, %s) AS n",
        (DEAD_ROWS + 200,),
    )
    connection.execute("ANALYZE belay_jobs")


def finish_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "UPDATE belay_jobs SET state = 'succeeded', finished_at = now() WHERE id IN"
        " (SELECT id FROM belay_jobs WHERE kind = 'dead' ORDER BY ready_at LIMIT %s)",
        (DEAD_ROWS,),
    )


def count_claim_pages(connection: psycopg.Connection[Any]) -> int:
    now = datetime.now(UTC)
    params = {
        "queues": ["dead"], "takes": [100], "limited": [], "lease_until": now, "leased_by": "n:1:1", "now": now,
    }  # fmt: skip
    with connection.transaction(force_rollback=True):
        explain = "EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) " + statement("claim")
        row = connection.execute(explain.encode(), params | mark_params({})).fetchone()
    assert row is not None
    plan = row[0][0]["Plan"]
    return int(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
