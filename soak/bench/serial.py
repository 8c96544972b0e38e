"""Compare serial jobs with plain ones, and a long line on one key with a short one."""

from __future__ import annotations

import argparse
import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from django_belay import client
from soak.bench.served import journal_site
from soak.bench.site import add_postgres_option, bench_site, start_worker

CONCURRENCY = 10


def measure_rate(job: Any, count: int, keys: int) -> float:
    """Let a new worker drain the jobs, and return the jobs per second from the first start to the last finish."""
    ids = job.enqueue_many({"key": n % keys} for n in range(count)).ids
    worker = start_worker("-v0", "--until-empty", "--processes=1", "--concurrency", str(CONCURRENCY))
    assert worker.wait(timeout=900) == 0
    rows: list[Any] = [handle.job for handle in client.list_jobs(ids=ids, states=["succeeded"], limit=count)]
    assert len(rows) == count, len(rows)
    elapsed = max(row.finished_at for row in rows) - min(row.started_at for row in rows)
    return float(count / elapsed.total_seconds())


def compare(label: str, baseline: tuple[Any, int, int], subject: tuple[Any, int, int], rounds: int) -> None:
    """Alternate between two drains, and print their median rates and the ratio of each round."""
    pairs = [(measure_rate(*baseline), measure_rate(*subject)) for _ in range(rounds)]
    baseline_rate, subject_rate = map(statistics.median, zip(*pairs, strict=True))
    ratios = ", ".join(f"{second / first:.2f}" for first, second in pairs)
    print(
        f"{label}: {baseline_rate:,.0f} and {subject_rate:,.0f} jobs per second, ratios {ratios}", flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--storage", choices=["postgres", "journal"], default="postgres")
    parser.add_argument("--jobs", type=int, default=10_000, help="ten times the number of keys")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dir", help="where to create the journal")
    add_postgres_option(parser)
    args = parser.parse_args()
    with ExitStack() as stack:
        if args.storage == "journal":
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
            stack.enter_context(journal_site(Path(directory), "sync", CONCURRENCY))
        else:
            options = {"QUEUES": {"bench": CONCURRENCY}}
            stack.enter_context(bench_site("belay_bench_serial", options, force=args.postgres))
        from soak.bench.jobs import keyed

        serial, many, few = keyed.using(serial=True), args.jobs, args.jobs // 10
        compare(f"Plain, and serial over {few:,} keys", (keyed, many, few), (serial, many, few), args.rounds)
        compare(f"{few:,} and {many:,} jobs on one key", (serial, few, 1), (serial, many, 1), args.rounds)


if __name__ == "__main__":
    main()
