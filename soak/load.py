"""Check that memory use and claim duration stay stable under sustained load on PostgreSQL.

The backlog is kept full while finished jobs are pruned. The exit status is 1 if either metric grows, if jobs
stop finishing, or if the run is too short to compare.
"""

from __future__ import annotations

import argparse
import os
import platform
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from django_belay.storage.base import ClaimRound, Demand
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.session import Transaction
from django_belay.storage.postgres.store import PostgresStore
from soak.bench.site import bench_site, start_worker

#: The maximum ratio of each metric's final value to its initial value.
MAX_GROWTH: Final = {"memory": 1.1, "claim": 1.5}
INTERVAL_S: Final = 15
#: The time for the statements of paused workers to finish. Waiting for all of them could hang, because one
#: may need a lock that another paused worker holds.
SETTLE_S: Final = 0.3
#: The number of samples to ignore while workers start and caches fill.
WARM_UP: Final = 4
#: The number of samples needed after the warm-up.
MIN_SAMPLES: Final = 8

_INSERT: Final = """
INSERT INTO belay_jobs (kind, queue, state, input, ready_at, inserted_at, await_scope, await_name)
SELECT %(kind)s, 'q' || n %% %(queues)s::int, %(state)s, '{}', %(ready_at)s, %(now)s,
       CASE WHEN %(state)s = 'awaiting' THEN 'load:' || n END, CASE WHEN %(state)s = 'awaiting' THEN 'go' END
  FROM generate_series(1, %(count)s::int) AS n
"""
_BACKLOG: Final = "SELECT count(*) FROM belay_jobs WHERE state = 'ready'"
_TABLE_BYTES: Final = "SELECT pg_total_relation_size('belay_jobs')"
_CONNECTIONS: Final = """
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'belay%'
"""


@dataclass(frozen=True, slots=True)
class Sample:
    """The metrics at one point in a run.

    Attributes:
        done: The number of jobs that left the backlog since the previous sample.
        table_mib: The size of ``belay_jobs`` with its indexes.
        median_mib: The median memory use of the worker processes.
        max_mib: The memory use of the largest worker process.
    """

    at_s: float
    done: int
    backlog: int
    claim_ms: float
    connections: int
    table_mib: float
    median_mib: float
    max_mib: float


class Sampler:
    def __init__(
        self, dsn: str, worker: int, *, queues: int, backlog: int, claim: Callable[[], float]
    ) -> None:
        self._connection = psycopg.connect(dsn, autocommit=True)
        self._worker = worker
        self._queues = queues
        self._backlog = backlog
        self._claim = claim
        self._start = time.monotonic()

    def take_sample(self) -> Sample:
        """Refill the backlog and measure the current metrics."""
        backlog = self._count(_BACKLOG)
        done = self._backlog - backlog
        if done:
            insert_jobs(self._connection, "ready", done, queues=self._queues)
        processes = [pid for pid in children(self._worker) if _process_exists(pid)]
        sizes = sorted(map(pss_mib, processes))
        with paused(processes):  # Otherwise, the claim would mostly wait for a CPU.
            time.sleep(SETTLE_S)
            claim_ms = self._claim()
        return Sample(
            at_s=time.monotonic() - self._start,
            done=done,
            backlog=backlog,
            claim_ms=claim_ms,
            connections=self._count(_CONNECTIONS),
            table_mib=self._count(_TABLE_BYTES) / 2**20,
            median_mib=statistics.median(sizes),
            max_mib=sizes[-1],
        )

    def _count(self, statement: str) -> int:
        row = self._connection.execute(statement).fetchone()  # type: ignore[call-overload]
        assert row is not None
        return int(row[0])


def pss_mib(pid: int) -> float:
    """Return the proportional set size of a process in MiB."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1]) / 1024
    raise AssertionError(f"/proc/{pid}/smaps_rollup has no Pss line.")


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _process_exists(pid: int) -> bool:
    return Path(f"/proc/{pid}/smaps_rollup").exists()


@contextmanager
def paused(pids: Sequence[int]) -> Iterator[None]:
    """Stop these processes until the block ends."""
    with ExitStack() as stack:
        for pid in pids:
            stack.callback(_send_signal, pid, signal.SIGCONT)
            _send_signal(pid, signal.SIGSTOP)
        yield


def _send_signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def insert_jobs(connection: psycopg.Connection[Any], state: str, count: int, *, queues: int) -> None:
    """Insert no-op jobs, distributed evenly over the queues."""
    from soak.bench.jobs import noop

    now = datetime.now(UTC)
    values = {"kind": noop.kind, "queues": queues, "state": state, "count": count, "now": now}
    connection.execute(_INSERT, {**values, "ready_at": now if state == "ready" else None})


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


def time_rolled_back(session: PoolSession, operation: Callable[[Any], int], *, expect: int) -> float:
    """Return the median duration of an operation in milliseconds, excluding BEGIN and ROLLBACK."""
    durations = []
    for _ in range(15):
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


def claim_probe(dsn: str, queues: int) -> Callable[[], float]:
    """Return a function that times a rolled-back claim over every tenth queue, in milliseconds."""
    session = PoolSession(conninfo_to_dict(dsn), PoolOptions(size=1, application_name="probe"))
    demands = [Demand(queue=f"q{number}", take=1) for number in range(0, queues, 10)]

    def claim(inner: Any) -> int:
        now = datetime.now(UTC)
        round_ = ClaimRound(leased_by="probe:1", lease_until=now + timedelta(seconds=30))
        _, claimed = PostgresStore(inner).ack_and_claim([], round_, demands=demands, now=now)
        return len(claimed.jobs)

    return lambda: time_rolled_back(session, claim, expect=len(demands))


def check_stability(samples: Sequence[Sample]) -> list[str]:
    """Return a message for each metric that grew too much, and for a run that is inconclusive."""
    steady = samples[WARM_UP:]
    if len(steady) < MIN_SAMPLES:
        return [
            f"Too few samples ({len(samples)}). At least {WARM_UP + MIN_SAMPLES} are needed, so raise --minutes."
        ]
    quarter = len(steady) // 4
    violations = [] if all(sample.done for sample in steady) else ["No job finished between two samples."]
    for metric, read in (
        ("memory", lambda sample: sample.median_mib),
        ("claim", lambda sample: sample.claim_ms),
    ):
        first, last = (statistics.median(map(read, part)) for part in (steady[:quarter], steady[-quarter:]))
        if last > MAX_GROWTH[metric] * first:
            violations.append(
                f"The {metric} metric grew from {first:.1f} to {last:.1f}, more than {MAX_GROWTH[metric]} times."
            )
    return violations


def report(
    samples: Sequence[Sample], violations: Sequence[str], args: argparse.Namespace, server: str
) -> str:
    """Return the report as Markdown."""
    done = sum(sample.done for sample in samples)
    flags = {name: value for name, value in vars(args).items() if name != "report"}
    lines = [
        "# Load test failed" if violations else "# Load test passed",
        "",
        f"{datetime.now(UTC):%Y-%m-%d}: processed {done:,} jobs in {samples[-1].at_s / 60:.1f} minutes "
        f"with at most {max(sample.connections for sample in samples)} database connections.",
        "",
        "```",
        f"python -m soak.load {' '.join(f'--{name} {value}' for name, value in flags.items())}",
        "```",
        "",
        f"{server}; Python {platform.python_version()}, {platform.system()}, {os.cpu_count()} CPUs.",
        "",
        *(f"- **{violation}**" for violation in violations),
        "",
        "| Minute | Jobs/s | Claim (ms) | Connections | Table (MiB) "
        "| Median process (MiB) | Largest process (MiB) |",
        "|---|---|---|---|---|---|---|",
    ]
    before = 0.0
    for sample in samples:
        rate = sample.done / max(sample.at_s - before, 0.1)
        before = sample.at_s
        lines.append(
            f"| {sample.at_s / 60:.1f} | {rate:,.0f} | {sample.claim_ms:.1f} | {sample.connections} "
            f"| {sample.table_mib:,.0f} | {sample.median_mib:.1f} | {sample.max_mib:.1f} |"
        )
    return "\n".join([*lines, ""])


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--processes", type=int, default=24)
    parser.add_argument("--queues", type=int, default=200)
    parser.add_argument("--backlog", type=int, default=1_000_000)
    parser.add_argument("--awaiting", type=int, default=50_000)
    parser.add_argument("--report", type=Path)
    args = parser.parse_args(argv)
    queues = {f"q{number}": 10 for number in range(args.queues)}
    options = {"QUEUES": {"bench": 1, **queues}, "CONCURRENCY": 20, "RETENTION": {"succeeded": 60}}
    with bench_site("belay_load", options) as dsn:
        with psycopg.connect(dsn, autocommit=True) as connection:
            server = f"PostgreSQL {connection.info.server_version // 10_000}"
            insert_jobs(connection, "awaiting", args.awaiting, queues=args.queues)
            insert_jobs(connection, "ready", args.backlog, queues=args.queues)
            connection.execute("VACUUM ANALYZE belay_jobs")
        worker = start_worker("--processes", str(args.processes))
        try:
            while len(children(worker.pid)) < args.processes:
                assert worker.poll() is None, "The worker has exited."
                time.sleep(0.1)
            sampler = Sampler(
                dsn,
                worker.pid,
                queues=args.queues,
                backlog=args.backlog,
                claim=claim_probe(dsn, args.queues),
            )
            samples: list[Sample] = []
            while not samples or samples[-1].at_s < 60 * args.minutes:
                time.sleep(INTERVAL_S)
                samples.append(sampler.take_sample())
                print(samples[-1], flush=True)
        finally:
            worker.terminate()
            code = worker.wait(timeout=60)
    violations = [
        *check_stability(samples),
        *([] if code == 0 else [f"The worker exited with status {code}."]),
    ]
    text = report(samples, violations, args, server)
    print(text)
    if args.report:
        args.report.write_text(text)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
