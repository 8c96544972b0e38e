"""Compare a worker's throughput of no-op jobs with a raw SQL loop that claims and acks them."""

from __future__ import annotations

import argparse
import time

import psycopg

from soak.bench.site import add_postgres_option, bench_site, time_drain

RAW_CLAIM = """
    UPDATE belay_jobs SET state = 'running', attempt = attempt + 1,
           lease_until = now() + interval '30 s', leased_by = 'raw', started_at = now()
     WHERE id = ANY(ARRAY(
           SELECT id FROM belay_jobs WHERE queue = 'bench' AND state = 'ready' AND ready_at <= now()
            ORDER BY priority, ready_at, id LIMIT 100 FOR UPDATE SKIP LOCKED))
 RETURNING id, kind, input
"""
RAW_ACK = """
    UPDATE belay_jobs SET state = 'succeeded', finished_at = now(), lease_until = NULL, leased_by = NULL
     WHERE id = ANY(%s) AND state = 'running'
"""


def fill(dsn: str, jobs: int) -> None:
    from soak.bench.jobs import noop

    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs")
    noop.enqueue_many([{}] * jobs)
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("VACUUM ANALYZE belay_jobs")
        connection.execute("CHECKPOINT")


def raw_rate(dsn: str, jobs: int) -> float:
    """Return the jobs per second of a raw SQL loop that claims and acks 100 rows at a time."""
    fill(dsn, jobs)
    done = 0
    with psycopg.connect(dsn, autocommit=True) as connection:
        before = time.perf_counter()
        while ids := [row[0] for row in connection.execute(RAW_CLAIM).fetchall()]:
            connection.execute(RAW_ACK, [ids])
            done += len(ids)
        return done / (time.perf_counter() - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--concurrency", type=int, default=100)
    parser.add_argument("--processes", type=int, default=1)
    add_postgres_option(parser)
    args = parser.parse_args()
    options = {"QUEUES": {"bench": args.concurrency}, "LEASE_TTL": 30}
    with bench_site("belay_bench_drain", options, force=args.postgres) as dsn:
        raw = raw_rate(dsn, args.jobs)
        print(f"raw loop, claim 100 / ack 100: {raw:,.0f} jobs/s")
        for _ in range(2):
            fill(dsn, args.jobs)
            rate = args.jobs / time_drain(
                dsn, args.jobs, concurrency=args.concurrency, processes=args.processes
            )
            print(
                f"worker (processes: {args.processes}, concurrency: {args.concurrency}): "
                f"{rate:,.0f} jobs/s, {rate / raw:.2f} of the raw loop"
            )


if __name__ == "__main__":
    main()
