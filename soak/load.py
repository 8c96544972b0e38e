"""Does a worker stay as it is under load? Many processes and queues on one database, for long.

    python -m soak.load [--minutes 10] [--processes 24] [--queues 200] [--backlog 1000000] [--awaiting 50000]
                        [--report FILE]

The backlog is kept full while ended jobs are pruned. Memory and the time of a claim are compared between the
beginning and the end. Ends with 1 when one of them has grown, or when the run says nothing of it: a worker that does
no job, or less than three minutes.
"""

from __future__ import annotations

import argparse
import os
import platform
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from soak.bench.idle import children, pss_mib
from soak.bench.site import bench_site, start_worker

#: A figure at the end may be so many times that of the beginning.
GROWTH: Final = {"memory": 1.1, "claim": 1.5}
#: Looked at after so many seconds each time.
EVERY_S: Final = 15
#: The first samples: workers start, caches fill.
WARM_UP: Final = 4
#: Less than these after them show no growth.
FEWEST: Final = 8

_PUT: Final = """
INSERT INTO belay_jobs (kind, queue, state, input, ready_at, inserted_at, await_scope, await_name)
SELECT %(kind)s, 'q' || n %% %(queues)s::int, %(state)s, '{}', %(ready_at)s, %(now)s,
       CASE WHEN %(state)s = 'awaiting' THEN 'load:' || n END, CASE WHEN %(state)s = 'awaiting' THEN 'go' END
  FROM generate_series(1, %(count)s::int) AS n
"""
_BACKLOG: Final = "SELECT count(*) FROM belay_jobs WHERE state = 'ready'"
_CONNECTIONS: Final = """
SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'belay%'
"""


@dataclass(frozen=True, slots=True)
class Sample:
    """How things stood at one moment.

    Attributes:
        done: Jobs that ended since the sample before.
        child_mib: Of the worker's processes that run jobs, the median and the largest.
    """

    at_s: float
    done: int
    backlog: int
    claim_ms: float
    connections: int
    child_mib: float
    most_mib: float


class Watcher:
    """Keeps the backlog full, and looks."""

    def __init__(
        self, dsn: str, worker: int, *, queues: int, backlog: int, claim: Callable[[], float]
    ) -> None:
        self._connection = psycopg.connect(dsn, autocommit=True)
        self._worker = worker
        self._queues = queues
        self._backlog = backlog
        self._claim = claim
        self._began = time.monotonic()

    def look(self) -> Sample:
        """One sample; what has ended is put in anew."""
        backlog = self._count(_BACKLOG)
        done = self._backlog - backlog
        if done:
            put(self._connection, "ready", done, queues=self._queues)
        sizes = sorted(pss_mib(pid) for pid in children(self._worker) if _is_there(pid))
        return Sample(
            at_s=time.monotonic() - self._began,
            done=done,
            backlog=backlog,
            claim_ms=self._claim(),
            connections=self._count(_CONNECTIONS),
            child_mib=statistics.median(sizes),
            most_mib=sizes[-1],
        )

    def _count(self, statement: str) -> int:
        row = self._connection.execute(statement).fetchone()  # type: ignore[call-overload]
        assert row is not None
        return int(row[0])


def _is_there(pid: int) -> bool:
    return Path(f"/proc/{pid}/smaps_rollup").exists()


def put(connection: psycopg.Connection[Any], state: str, count: int, *, queues: int) -> None:
    """Rows that do nothing, spread over the queues."""
    from soak.bench.jobs import noop

    now = datetime.now(UTC)
    values = {"kind": noop.kind, "queues": queues, "state": state, "count": count, "now": now}
    connection.execute(_PUT, {**values, "ready_at": now if state == "ready" else None})


def claim_probe(dsn: str, queues: int) -> Callable[[], float]:
    """Milliseconds of a claim over all queues, taken back each time."""
    from django_belay.storage.base import ClaimRound, Demand
    from django_belay.storage.postgres.pool import PoolOptions, PoolSession
    from django_belay.storage.postgres.store import PostgresStore
    from soak.bench.claim import measure

    session = PoolSession(conninfo_to_dict(dsn), PoolOptions(size=1, application_name="probe"))
    demands = [Demand(queue=f"q{number}", take=1) for number in range(0, queues, 10)]

    def claim(inner: Any) -> int:
        now = datetime.now(UTC)
        round_ = ClaimRound(leased_by="probe:1", lease_until=now + timedelta(seconds=30))
        return len(PostgresStore(inner).claim(round_, demands=demands, limited=[], now=now).jobs)

    return lambda: measure(session, claim, expect=len(demands), times=15)


def grown(samples: Sequence[Sample]) -> list[str]:
    """What is larger at the end than it may be, or why that cannot be told."""
    steady = samples[WARM_UP:]
    if len(steady) < FEWEST:
        return [
            f"{len(samples)} samples show no growth; run for {(WARM_UP + FEWEST) * EVERY_S / 60:g} minutes"
        ]
    share = len(steady) // 4
    faults = [] if all(one.done for one in steady) else ["no job ended for a while"]
    for what, read in (("memory", lambda one: one.child_mib), ("claim", lambda one: one.claim_ms)):
        first, last = (statistics.median(map(read, part)) for part in (steady[:share], steady[-share:]))
        if last > GROWTH[what] * first:
            faults.append(f"{what} went from {first:.1f} to {last:.1f}, {GROWTH[what]} times are allowed")
    return faults


def report(samples: Sequence[Sample], faults: Sequence[str], given: argparse.Namespace, server: str) -> str:
    """What was seen, as Markdown."""
    done = sum(one.done for one in samples)
    asked = {name: value for name, value in vars(given).items() if name != "report"}
    lines = [
        "# Load held" if not faults else "# Load not held",
        "",
        f"{datetime.now(UTC):%Y-%m-%d}, {samples[-1].at_s / 60:.0f} minutes, {done:,} jobs done in {given.processes} "
        f"processes, beside a backlog of {given.backlog:,} in {given.queues} queues and {given.awaiting:,} jobs "
        f"that wait for a signal; at most {max(one.connections for one in samples)} connections.",
        "",
        "```",
        f"python -m soak.load {' '.join(f'--{name} {value}' for name, value in asked.items())}",
        "```",
        "",
        f"{server}; Python {platform.python_version()}, {platform.system()}, {os.cpu_count()} CPUs.",
        "",
        *(f"- **{fault}**" for fault in faults),
        "",
        "| Minute | jobs/s | claim over a tenth of the queues, ms | connections | MiB of a process | the largest |",
        "|---|---|---|---|---|---|",
    ]
    before = 0.0
    for one in samples:
        rate = one.done / max(one.at_s - before, 0.1)
        before = one.at_s
        lines.append(
            f"| {one.at_s / 60:.1f} | {rate:,.0f} | {one.claim_ms:.1f} | {one.connections} "
            f"| {one.child_mib:.1f} | {one.most_mib:.1f} |"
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
    given = parser.parse_args(argv)
    queues = {f"q{number}": 10 for number in range(given.queues)}
    options = {"QUEUES": {"bench": 1, **queues}, "CONCURRENCY": 20, "RETENTION": {"succeeded": 60}}
    with bench_site("belay_load", options) as dsn:
        with psycopg.connect(dsn, autocommit=True) as connection:
            server = f"PostgreSQL {connection.info.server_version // 10_000}"
            put(connection, "awaiting", given.awaiting, queues=given.queues)
            put(connection, "ready", given.backlog, queues=given.queues)
            connection.execute("VACUUM ANALYZE belay_jobs")
        worker = start_worker("--processes", str(given.processes))
        try:
            watcher = Watcher(
                dsn,
                worker.pid,
                queues=given.queues,
                backlog=given.backlog,
                claim=claim_probe(dsn, given.queues),
            )
            samples: list[Sample] = []
            while not samples or samples[-1].at_s < 60 * given.minutes:
                time.sleep(EVERY_S)
                samples.append(watcher.look())
                print(samples[-1], flush=True)
        finally:
            worker.terminate()
            code = worker.wait(timeout=60)
    faults = [*grown(samples), *([] if code == 0 else [f"the worker ended with {code}"])]
    text = report(samples, faults, given, server)
    print(text)
    if given.report:
        given.report.write_text(text)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
