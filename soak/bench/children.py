"""Compare the time to spawn and collect child jobs with the time to run as many independent jobs.

The target is a ratio below 3 at every count. A ratio that grows with the count indicates a superlinear cost.
"""

from __future__ import annotations

import argparse
import os

import psycopg

from soak.bench.site import add_postgres_option, bench_site, time_drain


def truncate_tables(dsn: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs, belay_steps, belay_signals")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--counts", type=int, nargs="*", default=[1_000, 10_000])
    parser.add_argument("--processes", type=int, default=1)
    add_postgres_option(parser)
    args = parser.parse_args()
    options = {"QUEUES": {"bench": 100}, "LEASE_TTL": 30}
    with bench_site("belay_bench_children", options, force=args.postgres) as dsn:
        from soak.bench.jobs import child, parent

        for count in args.counts:
            truncate_tables(dsn)
            child.enqueue_many({"n": n} for n in range(count))
            baseline_s = time_drain(dsn, count, processes=args.processes)
            truncate_tables(dsn)
            parent.enqueue(count=count)
            children_s = time_drain(dsn, count + 1, processes=args.processes)
            load = ", ".join(f"{part:.1f}" for part in os.getloadavg())
            print(
                f"{count:,} jobs: {baseline_s:.2f} s as independent jobs, {children_s:.2f} s as child jobs, "
                f"ratio {children_s / baseline_s:.2f} (load {load})"
            )


if __name__ == "__main__":
    main()
