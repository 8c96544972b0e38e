"""Measure the cost of a call under a step's rate limit, while many one-call jobs of a fair queue wait for it.

A worker parks the first jobs under a limit of one call a day. To save time, the jobs that will not be reached join
the line without running. Another worker then serves the backlog under a higher limit.
If the server preloads pg_stat_statements, the costs are split by statement.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psutil
import psycopg
from django.core.management import call_command

from soak.bench.figures import print_header, print_row
from soak.bench.site import add_postgres_option, bench_site, journal_site, start_worker
from soak.bench.waiting import Meter

QUEUES = {"bench": {"limit": 10, "partition": ("input", "tenant"), "fair": True}}
#: The variable that names the file in which the jobs log their runs and calls.
LOG = "BELAY_BENCH_LOG_FILE"


@contextmanager
def worker(rate: str) -> Iterator[Callable[[Callable[[], bool]], None]]:
    """Run a worker with a limit, and yield a function that waits for a condition."""
    options = json.loads(os.environ["BELAY_BENCH_OPTIONS"])
    os.environ["BELAY_BENCH_OPTIONS"] = json.dumps({**options, "RATES": {"bench": rate}})
    process = start_worker("--verbosity", "0")

    def until(condition: Callable[[], bool]) -> None:
        while not condition():
            assert process.poll() is None
            time.sleep(0.25)

    try:
        yield until
    finally:
        process.terminate()
        process.wait(timeout=120)


def read_log(event: str) -> list[tuple[int, float]]:
    """Return the job's number and the time of each ``run`` or ``call``."""
    lines = (line.split() for line in Path(os.environ[LOG]).read_text().split("\n")[:-1])
    return [(int(number), float(at)) for name, number, at in lines if name == event]


def read_cpu_s() -> float:
    """Return the CPU time of the worker's processes, which include the owner of a journal."""
    return sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children(recursive=True))


def extend_line(numbers: range, tenants: int) -> None:
    from django_belay.contract.job import NewJob
    from django_belay.db import storage_for_client
    from django_belay.records import step_lines
    from django_belay.records.quotas import Quota
    from django_belay.records.slices import hash_key
    from django_belay.records.step_limits import StepLimit
    from soak.bench.limited_jobs import limited

    storage, now = (
        storage_for_client().storage,
        datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1),
    )
    limit = StepLimit(name="bench", key_hash=hash_key(""), quotas=(Quota(allowed=1, period_s=86_400),))
    until = now + timedelta(days=1)
    inputs = [{"tenant": number % tenants, "number": number} for number in numbers]
    jobs = [NewJob(kind=limited.kind, queue="bench", input=one, ready_at=until) for one in inputs]
    for one, inserted in zip(inputs, storage.insert_jobs(jobs, now=now), strict=True):
        group = step_lines.get_group(limit.key_hash, "bench", 0, str(one["tenant"]))
        name, waiter = (
            step_lines.get_waiter_name(group, now, inserted.job_id),
            step_lines.build_waiter(until, None, 1),
        )
        storage.join_step_line(limit, name, waiter, ticket=0, now=now)


def measure(args: argparse.Namespace, dsn: str | None, stack: ExitStack) -> None:
    from soak.bench.limited_jobs import limited

    reached = min(((args.skip + args.calls + 2 * args.rate) // args.tenants + 1) * args.tenants, args.jobs)
    limited.enqueue_many([{"tenant": number % args.tenants, "number": number} for number in range(reached)])
    with worker("1/d") as until:
        until(lambda: len(read_log("run")) >= reached)
    extend_line(range(reached, args.jobs), args.tenants)
    meter = None
    if dsn:
        connection = stack.enter_context(psycopg.connect(dsn, autocommit=True))
        connection.execute("VACUUM ANALYZE")
        meter = Meter(connection)
        if args.hold_snapshot:
            holder = stack.enter_context(psycopg.connect(dsn))
            holder.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            holder.execute("SELECT 1")
    with worker(f"{args.rate}/s") as until, ExitStack() as measured:
        until(lambda: len(read_log("call")) > args.skip)
        costs = measured.enter_context(meter.measure()) if meter else None
        first, cpu_s = len(read_log("call")), read_cpu_s()
        until(lambda: len(read_log("call")) >= min(first + args.calls, args.jobs))
        calls, cpu_s = read_log("call")[first - 1 :], read_cpu_s() - cpu_s
    runs, count = Counter(number for number, _ in read_log("run")), max(len(calls) - 1, 1)
    use = count / max(calls[-1][1] - calls[0][1], 0.001) / args.rate
    storage = "PostgreSQL" if dsn else "Journal"
    print_header("Storage", "Waiting jobs", "Runs per job", "Cost per call", "Allowance used")
    print_row(
        f"{storage}, with a held snapshot" if dsn and args.hold_snapshot else storage,
        f"{args.jobs:,}",
        f"{sum(runs[number] for number, _ in calls) / len(calls):.2f}",
        f"{costs.buffers.total() / count:,.0f} buffers" if costs else f"{1000 * cpu_s / count:.1f} ms of CPU",
        f"{use:.0%}",
    )
    if costs:
        print(f"per call: {costs.calls.total() / count:.1f} statements{costs.describe(args.top, count)}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--storage", choices=["postgres", "journal"], default="postgres", help="the storage backend")
    add("--jobs", type=int, default=2_000, help="the size of the backlog")
    add("--tenants", type=int, default=1_000, help="the number of tenants")
    add("--rate", type=int, default=20, help="the calls that the limit allows in a second")
    add("--skip", type=int, default=100, help="the calls before those that are measured")
    add("--calls", type=int, default=500, help="the calls to measure")
    add("--top", type=int, default=6, help="the number of statements to list")
    add("--hold-snapshot", action="store_true", help="keep PostgreSQL from removing dead rows")
    add_postgres_option(parser)
    args = parser.parse_args()
    if not 0 <= args.skip < args.jobs:
        parser.error("--skip must be less than --jobs")
    with ExitStack() as stack:
        directory, dsn = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="belay-bench-"))), None
        os.environ[LOG] = str(directory / "log")
        Path(os.environ[LOG]).touch()
        if args.storage == "journal":
            stack.enter_context(journal_site(directory, 10, queues=QUEUES))
            call_command("migrate", verbosity=0)
        else:
            name = f"belay_bench_step_limit_{os.getpid()}"
            dsn = stack.enter_context(bench_site(name, {"QUEUES": QUEUES}, force=args.postgres))
            call_command("belay_migrate", verbosity=0)  # Create the partition's index.
        measure(args, dsn, stack)


if __name__ == "__main__":
    main()
