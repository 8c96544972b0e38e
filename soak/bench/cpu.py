"""Compare the CPU time of an ORM job in a worker with that of the same function in a plain thread pool."""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from soak.bench.figures import print_header, print_row
from soak.bench.peers import servers
from soak.bench.peers.deployment import DISTANCE_MS, Case, Deployment, Testbed
from soak.bench.peers.systems import BELAY, DRIVERS

THREAD_POOL = replace(BELAY, worker=f"{DRIVERS} jobs repeat_in_threads {{concurrency}}")
#: The shares of the backlog between which the CPU time is measured.
FIRST, LAST = 0.1, 0.9


def read_after(deployment: Deployment, share: float) -> tuple[float, int]:
    """Wait until a share of the backlog has run. Return the CPU seconds of all processes, and the calls so far."""

    def count() -> int:
        return sum(deployment.counters().values())

    servers.wait_until(lambda: count() >= share * deployment.case.backlog, "the calls")
    processes = [each for root in deployment.processes for each in (root, *root.children(recursive=True))]
    return sum(sum(process.cpu_times()[:2]) for process in processes), count()


def measure(testbed: Testbed, case: Case) -> float:
    """Return the milliseconds of CPU time per call."""
    with testbed.deploy(case) as deployment:
        deployment.start_workers()
        (before_s, first), (after_s, last) = read_after(deployment, FIRST), read_after(deployment, LAST)
    return 1000 * (after_s - before_s) / (last - first)


def report(testbed: Testbed, job: Case, rounds: int) -> None:
    pool = replace(job, system=THREAD_POOL)
    times = [(measure(testbed, pool), measure(testbed, job)) for _ in range(rounds)]
    ratios = [job_ms / pool_ms for pool_ms, job_ms in times]
    print_row(
        f"{DISTANCE_MS} ms away" if job.is_distant else "Local",
        *(f"{statistics.median(column):.2f}" for column in zip(*times, strict=True)),
        f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m soak.bench.cpu", description=__doc__)
    parser.add_argument("--jobs", type=int, default=5_000, help="the size of the backlog")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    if args.jobs < 1_000 or args.rounds < 1:
        parser.error("--jobs must be at least 1000, and --rounds at least 1.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    local = Case(BELAY, "orm", backlog=args.jobs, is_persistent=True)
    with servers.postgres(None) as port, tempfile.TemporaryDirectory(prefix="belay-cpu-") as directory:
        testbed = Testbed(port, Path(directory), {BELAY.name: Path(sys.executable)})
        list(testbed.build_templates([local]))
        print_header("PostgreSQL", "Thread pool, ms", "Job, ms", "Ratio")
        for case in (local, replace(local, is_distant=True)):
            report(testbed, case, args.rounds)


if __name__ == "__main__":
    main()
