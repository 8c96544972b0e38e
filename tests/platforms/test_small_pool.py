"""Jobs that hold transactions behind a PgBouncer with fewer server connections than jobs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from django_belay.engine.worker.async_executor import MAX_BLOCKING_THREADS
from django_belay.storage.postgres import schema
from django_belay.testing.embedded import Cluster
from soak.bouncer import Bouncer
from tests.integration.workers import Site, eventually
from tests.platforms.scenario import Scenario
from tests.platforms.small_pool_helpers import assert_first_attempts_succeed, query

QUEUES = {
    "default": 20,
    "children": 20,
    "chunks": 2,
    "flow": {"rate": {"allowed": 1000, "period": 3600, "resource": "units"}},
}

Start = Callable[..., str]


@pytest.fixture
def start(pgbouncer_path: str, cluster: Cluster, scenario: Scenario) -> Iterator[Start]:
    """Return a function that starts a pooler and workers that share it, and returns the pooler's address."""
    with ExitStack() as stack:

        def start(*, pool_size: int, workers: int, **settings: Any) -> str:
            bouncer = stack.enter_context(closing(Bouncer(pgbouncer_path, cluster, pool_size=pool_size)))
            for _ in range(workers):
                scenario.start_worker(bouncer.dsn(scenario.dsn), QUEUES=QUEUES, IDLE_POLL=0.1, **settings)
            return bouncer.dsn(scenario.dsn)

        yield start


@pytest.mark.parametrize("pool_size", [1, 2])
def test_storage_calls_in_a_transaction_survive_its_rollback(
    scenario: Scenario, start: Start, pool_size: int
) -> None:
    start(pool_size=pool_size, workers=1)
    jobs = {
        scenario.enqueue(f"Platforms.{kind}", commit=commit): commit
        for kind, commit in [("Sync", True), ("Sync", False), ("Isolated", False)]
    }
    for _ in range(2):
        scenario.enqueue("Platforms.Chunk", queue="chunks")
    manual_id = scenario.enqueue("Platforms.Manual")
    assert_first_attempts_succeed(scenario)
    events = query(scenario, "SELECT payload FROM belay_events WHERE job_id = %s ORDER BY seq", manual_id)
    assert events == [("rollback",), ("commit",), ("close",), ("copy",)]
    for job_id, commit in jobs.items():
        [(result, tokens)] = query(
            scenario, "SELECT result, spent_tokens FROM belay_jobs WHERE id = %s", job_id
        )
        assert (json.loads(result), tokens) == ([1, 2, 3], 11)
        events = query(
            scenario, "SELECT seq, payload FROM belay_events WHERE job_id = %s ORDER BY seq", job_id
        )
        assert events == [(1, "outer"), (2, "inner")]
        assert query(scenario, "SELECT count(*) FROM soak_effects WHERE job_id = %s", job_id) == [(commit,)]
    assert query(scenario, "SELECT sum(count) FROM belay_rate") == [(3 * 5 + 2,)]


def test_transactions_of_several_workers_leave_a_connection_for_renewals(
    scenario: Scenario, start: Start, tmp_path: Path
) -> None:
    site = Site(tmp_path)
    start(pool_size=3, workers=2, LEASE_TTL=6, CONCURRENCY=4)
    for _ in range(8):
        scenario.enqueue("Platforms.Holds")
    site.started("holds", 2)
    renewed = (
        "SELECT count(*) FROM belay_jobs"
        " WHERE kind = 'Platforms.Holds' AND lease_until > started_at + interval '8 seconds'"
    )
    eventually(lambda: query(scenario, renewed) == [(8,)], what="renewals")
    assert len(site.lines("holds.started")) == 2
    site.release("holds")
    assert_first_attempts_succeed(scenario)


def test_transaction_waits_while_other_clients_hold_the_rest_of_the_pool(
    scenario: Scenario, start: Start, tmp_path: Path
) -> None:
    site = Site(tmp_path)
    dsn = start(pool_size=2, workers=1)
    site.release("holds")
    scenario.enqueue("Platforms.Holds")
    assert_first_attempts_succeed(scenario)
    with psycopg.connect(dsn) as other:
        other.execute("SELECT 1")
        scenario.enqueue("Platforms.Holds")
        scenario.workers[0].await_log("too few server connections")
        renewals = "SELECT max(lease_until) FROM belay_jobs"
        first = query(scenario, renewals)
        eventually(lambda: query(scenario, renewals) != first, what="a renewal while the job waits")
        assert len(site.lines("holds.started")) == 1
    assert_first_attempts_succeed(scenario)


def test_transactions_leave_room_if_the_role_may_not_read_the_statistics_views(
    pgbouncer_path: str, cluster: Cluster, scenario: Scenario, tmp_path: Path
) -> None:
    site = Site(tmp_path)
    with scenario.connect() as connection:
        connection.execute("CREATE ROLE restricted IN ROLE pg_read_all_data, pg_write_all_data")
        connection.execute("REVOKE EXECUTE ON FUNCTION pg_stat_get_activity FROM PUBLIC")
        connection.execute(f'ALTER DATABASE "{connection.info.dbname}" SET role = restricted'.encode())
    with closing(Bouncer(pgbouncer_path, cluster, pool_size=2)) as bouncer:
        worker = scenario.start_worker(bouncer.dsn(scenario.dsn), QUEUES=QUEUES, IDLE_POLL=0.1)
        scenario.enqueue("Platforms.Holds")
        site.started("holds")
        scenario.enqueue("Platforms.Holds")
        worker.await_log("too few server connections")
        assert len(site.lines("holds.started")) == 1
        site.release("holds")
        assert_first_attempts_succeed(scenario)


def test_job_continues_when_clients_that_wait_for_its_lock_fill_the_pool(
    scenario: Scenario, start: Start, tmp_path: Path
) -> None:
    site = Site(tmp_path)
    dsn = start(pool_size=2, workers=1, LEASE_TTL=30)
    job_id = scenario.enqueue("Platforms.Locks")
    site.started("locks")
    with closing(psycopg.connect(dsn, autocommit=True)) as other:
        other.pgconn.send_query(b"SELECT pg_advisory_xact_lock(7)")
        eventually(lambda: query(scenario, "SELECT FROM pg_locks WHERE objid = 7 AND NOT granted"))
        site.release("locks")
        assert_first_attempts_succeed(scenario)
    assert query(scenario, "SELECT payload FROM belay_events WHERE job_id = %s", job_id) == [("locked",)]
    assert query(scenario, "SELECT spent_tokens FROM belay_jobs WHERE id = %s", job_id) == [(1,)]


@pytest.mark.parametrize(("pool_size", "runs"), [(1, 1), (2, 4)])
def test_migrations_do_not_exhaust_the_pool(
    pgbouncer_path: str, cluster: Cluster, scenario: Scenario, monkeypatch: Any, pool_size: int, runs: int
) -> None:
    monkeypatch.setattr(schema, "SECOND_CONNECTION_S", 0.5 if pool_size == 1 else 600)
    scenario.enqueue("Platforms.Child", n=1)
    with scenario.connect() as connection:
        connection.execute("DROP INDEX belay_x_jobs_retrying_idx")

    def migrate() -> list[str]:
        with psycopg.connect(bouncer.dsn(scenario.dsn), autocommit=True) as connection:
            return schema.migrate(connection)

    with (
        ThreadPoolExecutor(runs) as threads,
        closing(Bouncer(pgbouncer_path, cluster, pool_size=pool_size)) as bouncer,
    ):
        futures = [threads.submit(migrate) for _ in range(runs)]
        applied = [title for future in futures for title in future.result(timeout=40)]
    assert applied == ["own index belay_x_jobs_retrying_idx"]


def test_async_job_with_the_only_connection_does_not_queue_behind_other_jobs(
    scenario: Scenario, start: Start, tmp_path: Path
) -> None:
    site = Site(tmp_path)
    start(pool_size=1, workers=1, LEASE_TTL=6)
    for kind in ["Chatty"] * MAX_BLOCKING_THREADS + ["Async"]:
        scenario.enqueue(f"Platforms.{kind}")
    site.started("chatty", MAX_BLOCKING_THREADS)
    expired = "SELECT bool_and(lease_until < now()) FROM belay_jobs WHERE state = 'running'"
    eventually(lambda: query(scenario, expired) == [(True,)], what="the leases to expire")
    site.release("async")
    assert_first_attempts_succeed(scenario)

    job_id = scenario.enqueue("Platforms.ReadOnly")
    assert_first_attempts_succeed(scenario)
    [(result,)] = query(scenario, "SELECT result FROM belay_jobs WHERE id = %s", job_id)
    assert b"give the pooler at least two server connections" in result
