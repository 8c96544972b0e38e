"""Measure the time from enqueuing a job to its start on an idle worker."""

from __future__ import annotations

import argparse
import random
import statistics
import time

import psycopg

from soak.bench.site import add_postgres_option, bench_site, start_worker


def measure(dsn: str, jobs: int) -> list[float]:
    """Return the latency of each job in milliseconds."""
    from soak.bench.jobs import started

    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("TRUNCATE belay_jobs")
    worker = start_worker("--queue", "bench=10")
    try:
        _await_ready(dsn)
        for _ in range(jobs):
            started.enqueue(sent_at=time.time())
            time.sleep(random.uniform(0.1, 0.7))  # Let the worker return to its idle polling rate.
        return _results(dsn, jobs)
    finally:
        worker.terminate()
        worker.wait(timeout=30)


def _await_ready(dsn: str) -> None:
    from soak.bench.jobs import noop

    noop.enqueue()
    _results(dsn, 1, kind="noop")


def _results(dsn: str, count: int, kind: str = "started") -> list[float]:
    with psycopg.connect(dsn, autocommit=True) as connection:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            rows = connection.execute(
                "SELECT result FROM belay_jobs WHERE kind LIKE %s AND state = 'succeeded'", [f"%.{kind}"]
            ).fetchall()
            if len(rows) >= count:
                return [float(result) * 1000 for (result,) in rows if result is not None]
            time.sleep(0.1)
    raise AssertionError(f"Only {len(rows)} of {count} jobs succeeded within 60 s.")


def raw_commits(dsn: str, count: int = 50) -> list[float]:
    """Return the durations of committed single-row inserts in milliseconds, as a baseline."""
    durations = []
    with psycopg.connect(dsn, autocommit=True) as connection:
        for number in range(count):
            before = time.perf_counter()
            connection.execute("INSERT INTO belay_signals (scope, name) VALUES ('raw', %s)", [str(number)])
            durations.append((time.perf_counter() - before) * 1000)
            time.sleep(0.05)  # Space out the inserts, like the measured jobs.
    return durations


def report(label: str, durations: list[float]) -> None:
    durations.sort()
    p99 = durations[min(len(durations) - 1, int(len(durations) * 0.99))]
    print(f"{label}: p50 {statistics.median(durations):.1f} ms, p99 {p99:.1f} ms, max {durations[-1]:.1f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=200)
    parser.add_argument("--notify", choices=("auto", "off"), required=True)
    add_postgres_option(parser)
    args = parser.parse_args()
    options = {"QUEUES": {"bench": 10}, "NOTIFY": args.notify}
    with bench_site(f"belay_bench_latency_{args.notify}", options, force=args.postgres) as dsn:
        raw = raw_commits(dsn)
        report("raw insert of one row, committed", raw)
        durations = measure(dsn, args.jobs)
        report(f"enqueue to start, NOTIFY {args.notify}", durations)
        # A job needs two commits before it starts: the insert and the claim.
        print(
            f"p50 relative to two raw commits: {statistics.median(durations) / statistics.median(raw) / 2:.2f}"
        )


if __name__ == "__main__":
    main()
