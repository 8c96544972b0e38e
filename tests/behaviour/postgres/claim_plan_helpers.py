"""Helpers that ``test_claim_plan.py`` shares with other test modules."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres import schema, statements
from django_belay.storage.postgres.bookmark import floor_params, mark_params
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.statements import statement
from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database

NOW = datetime(2030, 1, 1, tzinfo=UTC)

# The most rows that one plan node may read. A claim of 100 jobs merges two index scans.
MAX_ROWS = 250


@pytest.fixture
def database_params(postgres_server: PostgresServer) -> Iterator[dict[str, str]]:
    """A new database for each test. Plans depend on column statistics, which survive ``TRUNCATE``."""
    with fresh_database(postgres_server, "belay_plans") as database:
        with psycopg.connect(database.dsn, autocommit=True) as connection:
            schema.migrate(connection)
        yield database.parameters


@pytest.fixture
def connection(database_params: dict[str, str]) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(**database_params, autocommit=True) as connection:
        yield connection


@pytest.fixture
def session(database_params: dict[str, str]) -> Iterator[PoolSession]:
    session = PoolSession(database_params, PoolOptions(size=1, prepare=True))
    yield session
    session.close()


def claim_params(**changes: Any) -> dict[str, Any]:
    return {
        "queues": ["q"],
        "takes": [100],
        "limited": ["q", "other"],
        "lease_until": NOW,
        "leased_by": "n:1:1",
        "now": NOW,
        **mark_params({}),
        **changes,
    }


def limited_params(**changes: Any) -> dict[str, Any]:
    rate = {"bucket": "b", "window": 60, "overlap": 0.5, "allowed": 1000, "estimate": 1}
    rate |= {"mirror": "m", "mirror_offset": 0, "first_window": 0, "last_window": 60, "is_per_key": True}
    rate |= {"slice_prefix": "s", "slice": 9, "first_slice": 0, "last_slice": 9}
    partition = {"field": "input", "key": "t", "per_key": 5, "width": 100, "passed": [], "index": "none"}
    partition["is_fair"] = True
    partition |= {"priorities": [], "cursors": [], "found": "{}", "found_width": 0, **floor_params(None)}
    return claim_params(**{"queue": "q", "take": 100, "global_limit": 10**6, **rate, **partition, **changes})


def walk_plan(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for child in plan.get("Plans", ()):
        yield from walk_plan(child)


EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON)"


def explain(connection: psycopg.Connection[Any], name: str, params: dict[str, Any]) -> list[dict[str, Any]]:
    """Run a statement, roll it back and return the nodes of its plan."""
    with connection.transaction(force_rollback=True):
        row = connection.execute(f"{EXPLAIN} {statement(name)}".encode(), params).fetchone()
    return _parse_plan(row)


def explain_generic(
    connection: psycopg.Connection[Any], name: str, params: dict[str, Any]
) -> list[dict[str, Any]]:
    """Run a statement with its generic (parameter-independent) plan and return the plan's nodes."""
    names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", statement(name))))
    text = statement(name).replace("%%", "%")
    for number, param in enumerate(names, 1):
        text = text.replace(f"%({param})s", f"${number}")
    placeholders = ", ".join(["%s"] * len(names))
    with connection.transaction(force_rollback=True):
        connection.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        connection.execute(f"PREPARE probe AS {text}".encode())
        cursor = psycopg.ClientCursor(connection)
        cursor.execute(
            f"{EXPLAIN} EXECUTE probe({placeholders})".encode(), [params[param] for param in names]
        )
        plan = _parse_plan(cursor.fetchone())
        connection.execute("DEALLOCATE probe")
    return plan


def _parse_plan(row: tuple[Any, ...] | None) -> list[dict[str, Any]]:
    assert row is not None
    plan = row[0] if isinstance(row[0], list) else json.loads(row[0])
    return list(walk_plan(plan[0]["Plan"]))


def assert_reads_few_rows(plan: list[dict[str, Any]], *labels: str) -> None:
    for node in plan:
        rows = node["Actual Rows"] * max(node["Actual Loops"], 1) + node.get("Rows Removed by Filter", 0)
        assert rows <= MAX_ROWS, (*labels, node["Node Type"], node.get("Index Name"), node.get("Filter"))


def list_planned_statements() -> list[str]:
    """Return the names of the statements that EXPLAIN accepts."""
    directory = Path(statements.__file__).parent / "sql"
    names = sorted(path.stem for path in directory.glob("*/[!_]*.sql"))
    return [
        name for name in names if re.search(r"^(WITH|SELECT|INSERT|UPDATE|DELETE)\b", statement(name), re.M)
    ]
