"""A quiet site's first backfill: the statistics describe 100 finished jobs, and the tables have grown since.

Any statement may run on the caller's connection, which has PostgreSQL's default planner settings. A new statement is
included automatically, with the parameters of ``test_snapshot_plans.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres import schema
from django_belay.storage.postgres.statements import is_unprepared, statement
from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.postgres.claim_plan_helpers import (
    MAX_ROWS,
    NOW,
    explain,
    explain_generic,
    list_planned_statements,
)
from tests.behaviour.postgres.snapshot_plans_helpers import EARLIER, NEW, PARTITION, make_params
from tests.behaviour.postgres.sweep_plans_helpers import JOBS, SIGNALS

TABLES = ("belay_jobs", "belay_signals", "belay_steps", "belay_events")
#: The statements that read a part of the backfill, and why.
READS_BACKFILL = {
    "dismiss_old_failures": "It ranks the expired failures, whose number it keeps within a bound.",
    "dump_counts": "It counts everything.",
    "queue_stats": "It counts the waiting jobs, up to a limit.",
    "find_turns_unindexed": "It is the fallback for a fair queue without its index.",
}

QUIET_SITE = """
WITH job AS (
  INSERT INTO belay_jobs (id, kind, queue, state, inserted_at, finished_at)
  SELECT 1000000 + n, 'k', 'q', 'succeeded', %(now)s, %(now)s FROM generate_series(1, 100) AS n RETURNING id
)
INSERT INTO belay_steps (job_id, seq, name) SELECT id, 1, 's' FROM job
"""


@pytest.fixture(scope="module")
def connection(postgres_server: PostgresServer) -> Iterator[psycopg.Connection[Any]]:
    with (
        fresh_database(postgres_server, "belay_backfill_plans") as database,
        psycopg.connect(database.dsn, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection,
    ):
        schema.migrate(connection, partitions={"q": PARTITION})
        for table in TABLES:
            connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)".encode())
        connection.execute(QUIET_SITE, {"now": EARLIER})
        connection.execute("VACUUM ANALYZE")
        for insert in (JOBS, SIGNALS):
            connection.execute(insert, {"count": 2 * MAX_ROWS, "now": EARLIER})
        connection.execute(
            "INSERT INTO belay_steps (job_id, seq, name) SELECT id, 1, 's' FROM belay_jobs ON CONFLICT DO NOTHING;"
            "INSERT INTO belay_events (job_id, seq) SELECT id, 1 FROM belay_jobs;"
            "SELECT setval('belay_jobs_id_seq', 2000000);"
            "INSERT INTO belay_jobs (id, kind, queue, state, attempt, leased_by, inserted_at) "
            "VALUES (%s, 'k', 'q', 'running', 1, 'n:1:1', %s)",
            [NEW, NOW],
        )
        yield connection


def reads_backfill(node: dict[str, Any]) -> bool:
    """A sequential scan counts even if these parameters don't reach it."""
    if not (node.get("Relation Name") or node.get("Index Name", "")).startswith("belay_"):
        return False
    rows = (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"]
    return rows > MAX_ROWS or (node["Node Type"] == "Seq Scan" and node["Relation Name"] in TABLES)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "name", [name for name in list_planned_statements() if any(table in statement(name) for table in TABLES)]
)
def test_statement_does_not_read_the_backfill(connection: psycopg.Connection[Any], name: str) -> None:
    """A statement that is listed but reads few rows fails too, so that the list stays true."""
    params = make_params(name, NEW)
    connection.execute("DEALLOCATE ALL")
    scans = [
        (get_plan.__name__, node["Node Type"], node.get("Index Name") or node["Relation Name"])
        for get_plan in ((explain, explain_generic) if params and not is_unprepared(name) else (explain,))
        for node in get_plan(connection, name, params)
        if reads_backfill(node)
    ]
    assert bool(scans) == (name in READS_BACKFILL), scans
