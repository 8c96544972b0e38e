"""Compare a job of 10,000 steps with one of 1,000. A step's cost should not grow with the history."""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from soak.bench.site import add_postgres_option, bench_site, journal_site, start_worker

CONCURRENCY = 20


def time_job(job: Any, count: int) -> float:
    """Return the seconds from a job's first start to its finish."""
    handle = job.enqueue(count=count)
    handle.result(timeout=900)
    handle.refresh()
    return float((handle.job.finished_at - handle.job.started_at).total_seconds())


def compare(label: str, baseline: tuple[Any, int], subject: tuple[Any, int], rounds: int) -> None:
    """Alternate between two jobs and print their median durations."""
    times = [(time_job(*baseline), time_job(*subject)) for _ in range(rounds)]
    baseline_s, subject_s = map(statistics.median, zip(*times, strict=True))
    print(
        f"{label}: {baseline_s:.2f} s and {subject_s:.2f} s, ratio {subject_s / baseline_s:.2f} "
        f"(load {os.getloadavg()[0]:.1f})"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--storage", choices=["postgres", "journal"], default="postgres")
    parser.add_argument("--steps", type=int, default=1_000, help="the length of the shorter job")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", help="where to create the journal")
    add_postgres_option(parser)
    args = parser.parse_args()
    with ExitStack() as stack:
        if args.storage == "journal":
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
            stack.enter_context(journal_site(Path(directory), CONCURRENCY))
        else:
            options = {"QUEUES": {"bench": CONCURRENCY}}
            stack.enter_context(bench_site("belay_bench_long_jobs", options, force=args.postgres))
        from soak.bench import jobs

        worker = stack.enter_context(start_worker("-v0", "--processes=1", "--concurrency", str(CONCURRENCY)))
        stack.callback(worker.terminate)
        short, long = args.steps, 10 * args.steps
        for name, job in (("ctx.step", jobs.steps), ("@step", jobs.decorated_steps)):
            time_job(job, 100)  # Warm up the worker.
            compare(f"{name}, {short:,} and {long:,} steps", (job, short), (job, long), args.rounds)


if __name__ == "__main__":
    main()
