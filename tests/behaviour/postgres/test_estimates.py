"""The statements that a Django connection runs with the JIT compiler on are too cheap to be compiled.

If one fails, lower its estimate as ``put_steps.sql`` does, or remove it from ``LOW_ESTIMATES``.
"""

from __future__ import annotations

import re
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres.statements import LOW_ESTIMATES, has_low_estimate, numbered_statement
from tests.behaviour.postgres.claim_plan_helpers import NOW, list_planned_statements
from tests.behaviour.postgres.claim_plan_helpers import connection as connection
from tests.behaviour.postgres.claim_plan_helpers import database_params as database_params
from tests.behaviour.postgres.snapshot_plans_helpers import NEW, make_params
from tests.behaviour.postgres.sweep_plans_helpers import JOBS, SIGNALS
from tests.prerequisites import ROOT

#: The length of each array parameter. A custom plan's estimate grows with it.
LENGTH = 10_000

STEPS = "INSERT INTO belay_steps (job_id, seq, name) SELECT %(count)s, n, n FROM generate_series(1, %(count)s) AS n"
FINISHED = """
INSERT INTO belay_jobs (kind, queue, state, inserted_at, finished_at)
SELECT 'k', 'q', 'succeeded', %(now)s, %(now)s FROM generate_series(1, 13 * %(count)s)
"""
FAN_OUT = """
INSERT INTO belay_jobs (kind, queue, inserted_at, parent_id, workflow_id, wf_name, unique_key, unique_mode)
SELECT 'k', 'q', %(now)s, 1, 'w', n, n, 'always' FROM generate_series(1, 13 * %(count)s) AS n
"""


def estimate(connection: psycopg.Connection[Any], name: str) -> float:
    """Return the cost of a statement's custom or generic plan, whichever is higher."""
    text, keys = numbered_statement(name)
    params = make_params(name, NEW)
    values = [(params[key] or [None]) * LENGTH if type(params[key]) is list else params[key] for key in keys]
    arguments = f"({', '.join(['%s'] * len(keys))})" if keys else ""
    cursor, costs = psycopg.ClientCursor(connection), []
    cursor.execute(f"PREPARE probe AS {text}".encode())
    for mode in ("force_custom_plan", "force_generic_plan"):
        cursor.execute("SET plan_cache_mode = %s", [mode])
        [([plan],)] = cursor.execute(f"EXPLAIN (FORMAT JSON) EXECUTE probe{arguments}".encode(), values)
        costs.append(plan["Plan"]["Total Cost"])
    cursor.execute("DEALLOCATE probe")
    return float(max(costs))


# Each count adds 13 jobs, so the largest tables have a million.
@pytest.mark.parametrize(
    ("inserts", "count"),
    [
        pytest.param((), 0, id="never analyzed"),
        pytest.param((JOBS, SIGNALS, STEPS), 200, id="small", marks=pytest.mark.release),
        pytest.param((JOBS, SIGNALS, STEPS), 77_000, id="mixed", marks=pytest.mark.release),
        pytest.param((FINISHED,), 77_000, id="finished", marks=pytest.mark.release),
        pytest.param((FAN_OUT,), 77_000, id="fan-out", marks=pytest.mark.release),
    ],
)
def test_estimates_are_low(connection: psycopg.Connection[Any], inserts: tuple[str, ...], count: int) -> None:
    connection.execute("SET jit = off")
    for insert in inserts:
        connection.execute(insert.encode(), {"now": NOW, "count": count})
    if inserts:
        connection.execute("ANALYZE")
    [(limit,)] = connection.execute("SELECT boot_val::float FROM pg_settings WHERE name = 'jit_above_cost'")
    costs = {name: estimate(connection, name) for name in list_planned_statements() if has_low_estimate(name)}
    assert set(costs) >= LOW_ESTIMATES
    assert {name: cost for name, cost in costs.items() if cost >= limit / 5} == {}


def test_statements_that_bypass_the_sessions_have_low_estimates() -> None:
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "django_belay").rglob("*.py"))
    names = {name for source in sources for name in re.findall(r'\bstatement\("(\w+)"\)', source)}
    assert "count_changes" in names
    assert [name for name in list_planned_statements() if name in names and not has_low_estimate(name)] == []
