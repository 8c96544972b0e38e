"""Compare the rate at which a worker process records steps with raw SQL that commits each step.

The target is 3,000 steps per second.
"""

from __future__ import annotations

import argparse
import os
import threading
import time

import psycopg

from soak.bench.site import add_postgres_option, bench_site, time_drain

# The minimum work for a step: lock the job's row, insert one row and commit.
RAW_STEP = """
    INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
    SELECT j.id, %s, %s, '0', 0, 0, now() FROM belay_jobs AS j WHERE j.id = %s FOR KEY SHARE
"""
RAW_CONNECTIONS = 20


def raw_rate(dsn: str, jobs: int, steps: int) -> float:
    """Return the steps per second of prepared, individually committed inserts on parallel connections."""
    from soak.bench.jobs import noop

    ids = noop.enqueue_many([{}] * jobs).ids
    shares = [ids[number::RAW_CONNECTIONS] for number in range(RAW_CONNECTIONS)]

    def write(share: list[int]) -> None:
        with psycopg.connect(dsn, autocommit=True, prepare_threshold=0) as connection:
            for job_id in share:
                for number in range(steps):
                    connection.execute(RAW_STEP, [number, f"s{number}", job_id])

    threads = [threading.Thread(target=write, args=(share,)) for share in shares]
    before = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    rate = jobs * steps / (time.perf_counter() - before)
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs, belay_steps")
    return rate


def worker_rate(dsn: str, jobs: int, count: int, concurrency: int) -> float:
    """Return the steps per second of one worker process, from the first claim to the last ack."""
    from soak.bench.jobs import steps

    steps.enqueue_many([{"count": count}] * jobs)
    elapsed_s = time_drain(dsn, jobs, concurrency=concurrency)
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs, belay_steps")
    return jobs * count / elapsed_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--concurrency", type=int, default=100)
    add_postgres_option(parser)
    args = parser.parse_args()
    options = {"QUEUES": {"bench": args.concurrency}, "LEASE_TTL": 30}
    with bench_site("belay_bench_steps", options, force=args.postgres) as dsn:
        raw = raw_rate(dsn, args.jobs, args.steps)
        load = os.getloadavg()[0]
        print(
            f"raw, one commit per step over {RAW_CONNECTIONS} connections: {raw:,.0f} steps/s (load {load:.1f})"
        )
        for _ in range(2):
            rate = worker_rate(dsn, args.jobs, args.steps, args.concurrency)
            print(
                f"{args.jobs:,} jobs of {args.steps} steps, one process, concurrency {args.concurrency}: "
                f"{rate:,.0f} steps/s, {rate / raw:.2f} of the raw rate"
            )


if __name__ == "__main__":
    main()
