"""Measure claims with a large backlog, future jobs, dead rows and queue limits.

The output shows median durations and their ratios. Each claim is rolled back, so the next sees the same rows.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.storage.base import ClaimRound, Demand
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.session import Transaction
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.postgres import find_postgres
from soak.database import fresh_database

NOW = datetime(2030, 1, 1, tzinfo=UTC)
ROUND = ClaimRound(leased_by="bench:1:1", lease_until=NOW + timedelta(seconds=30))
DATABASE = "belay_bench_claim"

Connection = psycopg.Connection[Any]


class _RollBack(Exception):
    pass


class _OneTransaction:
    """A session that runs every operation in one transaction, which the benchmark rolls back."""

    def __init__(self, transaction: Transaction) -> None:
        self.run = transaction.run
        self._transaction = transaction

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        yield self._transaction

    def is_joined(self) -> bool:
        return True

    def pause(self, seconds: float) -> None:
        raise AssertionError("A benchmarked claim should never wait or retry.")

    def close(self) -> None:
        pass


def measure(session: PoolSession, operation: Callable[[Any], int], *, expect: int, times: int = 40) -> float:
    """Return the median duration of an operation in milliseconds, excluding BEGIN and ROLLBACK."""
    durations = []
    for _ in range(times):
        try:
            with session.transaction() as transaction:
                before = time.perf_counter()
                count = operation(_OneTransaction(transaction))
                durations.append(time.perf_counter() - before)
                assert count == expect, (count, expect)
                raise _RollBack
        except _RollBack:
            pass
    return statistics.median(durations[5:]) * 1000


def plain_claim(queue: str, take: int = 100) -> Callable[[Any], int]:
    def operation(session: Any) -> int:
        result = PostgresStore(session).claim(
            ROUND, demands=[Demand(queue=queue, take=take)], limited=[], now=NOW
        )
        return len(result.jobs)

    return operation


def round_trip(session: Any) -> int:
    session.run("find_schema")
    return 0


def limited(queue: str, limits: Limits, take: int = 100) -> Callable[[Any], int]:
    def operation(session: Any) -> int:
        demand = Demand(queue=queue, take=take)
        return len(
            PostgresStore(session).claim_limited(ROUND, demand=demand, limits=limits, local_limit=10, now=NOW)
        )

    return operation


def insert_jobs(
    connection: Connection, queue: str, rows: int, *, priority: int = 0, ready_s: str = "-n"
) -> None:
    """Insert ready jobs. ``ready_s`` is an SQL expression for the seconds until job ``n`` is due."""
    connection.execute(
        f"""INSERT INTO belay_jobs (kind, queue, priority, input, ready_at, inserted_at)
            SELECT 'bench.noop', %s, %s,
                   jsonb_build_object('n', n, 'tenant', CASE WHEN n %% 31 = 0 THEN 'small' ELSE 'big' END),
                   %s::timestamptz + make_interval(secs => {ready_s}), %s
              FROM generate_series(1, %s) AS n""".encode(),
        (queue, priority, NOW, NOW, rows),
    )


def print_result(name: str, value: float, base: float | None = None) -> None:
    ratio = "" if base is None else f"   {value / base:5.2f} x"
    print(f"{name:<58} {value:8.2f} ms{ratio}", flush=True)


def bench_backlog(connection: Connection, session: PoolSession, rows: int) -> float:
    insert_jobs(connection, "small", 1_000)
    insert_jobs(connection, "large", rows)
    insert_jobs(connection, "future", 200_000, priority=-10, ready_s="3600 + n")
    insert_jobs(connection, "future", 10_000)
    connection.execute("VACUUM ANALYZE belay_jobs")
    base = measure(session, plain_claim("small"), expect=100)
    print_result("claim 100, 1,000 ready", base, base)
    print_result(f"claim 100, {rows:,} ready", measure(session, plain_claim("large"), expect=100), base)
    print_result(
        "claim 100, behind 200,000 future jobs", measure(session, plain_claim("future"), expect=100), base
    )
    single_ms = measure(session, plain_claim("small", 1), expect=1)
    print_result("claim 1, 1,000 ready", single_ms, single_ms)
    print_result(f"claim 1, {rows:,} ready", measure(session, plain_claim("large", 1), expect=1), single_ms)
    print_result("claim, empty queue", measure(session, plain_claim("none"), expect=0), single_ms)
    return base


def bench_dead_rows(connection: Connection, session: PoolSession, base: float) -> None:
    connection.execute("ALTER TABLE belay_jobs SET (autovacuum_enabled = false)")
    insert_jobs(connection, "dead", 201_000)
    connection.execute("ANALYZE belay_jobs")
    connection.execute(
        "UPDATE belay_jobs SET state = 'succeeded', finished_at = %s WHERE queue = 'dead' AND id IN "
        "(SELECT id FROM belay_jobs WHERE queue = 'dead' ORDER BY ready_at LIMIT 200000)",
        (NOW,),
    )
    first = time.perf_counter()
    measure(session, plain_claim("dead"), expect=100, times=6)
    print(
        f"{'first six claims after 200,000 jobs finished':<58} {(time.perf_counter() - first) / 6e-3:8.2f} ms"
    )
    print_result(
        "claim 100, 200,000 dead rows ahead", measure(session, plain_claim("dead"), expect=100), base
    )
    connection.execute("ALTER TABLE belay_jobs RESET (autovacuum_enabled)")
    before = time.monotonic()
    while not autovacuumed(connection):
        if time.monotonic() - before > 240:
            print("Autovacuum did not run within 240 s. Running VACUUM instead.")
            connection.execute("VACUUM belay_jobs")
            break
        time.sleep(1)  # The autovacuum launcher runs once a minute.
    print(f"Vacuum finished after {time.monotonic() - before:.0f} s.")
    print_result("claim 100, after vacuum", measure(session, plain_claim("dead"), expect=100), base)


def autovacuumed(connection: Connection) -> bool:
    row = connection.execute(
        "SELECT autovacuum_count > 0 AND n_dead_tup < 50000 FROM pg_stat_user_tables WHERE relname = 'belay_jobs'"
    ).fetchone()
    return bool(row and row[0])


def bench_limits(connection: Connection, session: PoolSession) -> None:
    partition = Partition(column="input", key="tenant")
    insert_jobs(connection, "mixed", 100_000)
    insert_jobs(connection, "unindexed", 100_000)
    schema.migrate(connection, partitions={"mixed": partition})
    connection.execute("VACUUM ANALYZE belay_jobs")
    rate = Limits(rate=Rate(allowed=1000, period_s=60, resource="llm"))
    wide = Limits(partition=partition, global_limit=50)
    tight = Limits(partition=partition, global_limit=5)
    for name, queue, limits, take, expect in (
        ("global_limit, 100,000 ready, claim 10", "mixed", Limits(global_limit=100), 10, 10),
        ("rate, 100,000 ready, claim 10", "mixed", rate, 10, 10),
        ("partition 30:1, claim 10", "mixed", wide, 10, 10),
        ("partition 30:1, claim 100", "mixed", wide, 100, 100),
        ("partition 30:1, all keys reach their limit", "mixed", tight, 100, 10),
        ("the same without the partition index", "unindexed", tight, 100, 10),
    ):
        print_result(name, measure(session, limited(queue, limits, take), expect=expect, times=20))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--postgres", choices=("url", "container", "embedded"))
    options = parser.parse_args()
    with find_postgres(options.postgres) as server, fresh_database(server, DATABASE) as database:
        print(server)
        for prepare in (True, False):
            print(f"\nprepared statements {'on' if prepare else 'off'}")
            run(database.parameters, prepare=prepare, rows=options.rows)


def run(params: dict[str, str], *, prepare: bool, rows: int) -> None:
    session = PoolSession(params, PoolOptions(size=1, prepare=prepare, statement_timeout_s=120))
    try:
        with psycopg.connect(**params, autocommit=True) as connection:
            schema.migrate(connection)
            connection.execute("TRUNCATE belay_jobs")
            print_result("round trip", measure(session, round_trip, expect=0))
            base = bench_backlog(connection, session, rows)
            bench_limits(connection, session)
            if prepare:
                bench_dead_rows(connection, session, base)
    finally:
        session.close()


if __name__ == "__main__":
    main()
