"""Count the buffers that a job costs after many others have passed while a snapshot was held, and normally.

Each workload runs first with the snapshot, and again once it is released and the tables are vacuumed. PGQueuer's
plain jobs run in the same way. The server should preload pg_stat_statements, and the role must be a superuser.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
from django.core.management import call_command

from soak.bench.figures import print_header, print_row
from soak.bench.peers import environments, servers
from soak.bench.peers.drivers import probe
from soak.bench.peers.systems import ASYNCPG, DRIVERS
from soak.bench.site import ROOT, add_postgres_option, bench_site, start_worker
from soak.bench.waiting import Costs, Meter

SLOTS = 10
PARTITIONED = {"limit": SLOTS, "partition": ("input", "tenant")}
OPTIONS = {
    "QUEUES": {
        "bench": SLOTS,
        "limited": {"limit": SLOTS, "global_limit": SLOTS},
        "partitioned": {**PARTITIONED, "global_limit": 2},
        "fair": {**PARTITIONED, "fair": True},
    },
    "RATES": {"bench": "100/s"},
    "SWEEP_INTERVAL": 3600,  # Sweeps are measured apart, because their share depends on the rate of jobs.
}
TABLES = ("belay_jobs", "belay_steps", "belay_events", "belay_signals", "belay_rate")
SWEEPS = 3
DESCRIPTIONS = {
    "plain": "Plain",
    "limited": "Global limit",
    "partitioned": "Partitioned, 50 tenants",
    "fair": "Fair, 50 tenants",
    "serial": "Serial, a key per job",
    "serial-50-keys": "Serial, 50 keys",
    "debounced": "Debounced, a key per job",
    "unique": "Unique, a key per job",
    "children": "Children of one parent",
    "step-limit": "A step's rate limit",
    "logs": "A log line per job",
    "pgqueuer": "PGQueuer 2.5, plain",
}


@dataclass
class Subject:
    """A workload and the running worker that serves it."""

    name: str
    table: str
    unfinished: str  # The condition for an unfinished job.
    enqueue: Callable[[int], object]
    sweep: Callable[[], object] | None = None


class Bench:
    def __init__(self, connection: psycopg.Connection[Any], dsn: str, args: argparse.Namespace) -> None:
        self._connection, self._dsn, self._args = connection, dsn, args
        self._meter = Meter(connection)
        connection.execute("SET pg_stat_statements.track = 'none'; SET enable_seqscan = off; SET jit = off")

    def report(self, subject: Subject) -> None:
        from soak.bench.snapshot_history import ROUND, add_history

        for table in (*TABLES, subject.table):
            self._connection.execute(f"TRUNCATE {table} CASCADE".encode())
        self._run(subject, ROUND)
        with psycopg.connect(self._dsn, autocommit=True) as backup:
            backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            if self._args.run_history:
                self._run(subject, self._args.jobs)
            else:
                add_history(self._connection, subject.name, self._args.jobs)
            if subject.table in TABLES:  # PGQueuer keeps the statistics that suit it best.
                self._vacuum(subject)
            held = self._measure(subject)
        self._vacuum(subject)
        normal = self._measure(subject)
        cells = [
            f"{normal[name].buffers.total() / count:,.0f} and {held[name].buffers.total() / count:,.0f}"
            if name in held
            else ""
            for name, count in self._counts.items()
        ]
        print_row(DESCRIPTIONS[subject.name], f"`{subject.name}`", *cells)
        for name, costs in held.items() if self._args.top else ():
            print(f" {name}, with the snapshot:{costs.describe(self._args.top, self._counts[name])}")

    @property
    def _counts(self) -> dict[str, int]:
        return {"backlog": self._args.backlog, "one at a time": self._args.singles, "sweep": SWEEPS}

    def _vacuum(self, subject: Subject) -> None:
        self._connection.execute("SET default_statistics_target = 10")
        self._connection.execute(f"VACUUM ANALYZE {', '.join({*TABLES, subject.table})}".encode())

    def _measure(self, subject: Subject) -> dict[str, Costs]:
        costs = {}
        with self._meter.measure() as costs["backlog"]:
            self._run(subject, self._args.backlog)
        with self._meter.measure() as costs["one at a time"]:
            for _ in range(self._args.singles):
                self._run(subject, 1)
        if subject.sweep:
            subject.sweep()  # It reads the changes that were made above.
            with self._meter.measure() as costs["sweep"]:
                for _ in range(SWEEPS):
                    subject.sweep()
        return costs

    def _run(self, subject: Subject, count: int) -> None:
        """Enqueue jobs and wait until they have finished."""
        [(last_id,)] = self._connection.execute(
            "SELECT COALESCE(pg_sequence_last_value(pg_get_serial_sequence(%s, 'id')), 0)", [subject.table]
        )
        subject.enqueue(count)
        query = f"SELECT FROM {subject.table} WHERE id > %s AND {subject.unfinished} ORDER BY id DESC LIMIT 1"
        deadline = time.monotonic() + 120 + count / 10
        while self._connection.execute(query.encode(), [last_id], prepare=False).fetchall():
            if time.monotonic() > deadline:
                raise servers.MeasurementError(f"The jobs of {subject.name!r} did not finish.")
            time.sleep(0.01 if count == 1 else 0.05)


@contextmanager
def belay_worker() -> Iterator[Callable[[], object]]:
    """Run a worker, and yield a function that makes one periodic sweep."""
    from django_belay import conf, db
    from django_belay._api.run_signals import project_hooks
    from django_belay.engine.supervisor.sweeper import Sweeper
    from django_belay.management.processes.hooks import build_services

    with closing(db.storage_for_worker()) as storage, start_worker("--verbosity", "0") as worker:
        services = build_services(storage, conf.worker_options(), project_hooks())

        def sweep() -> None:
            storage.reclaim_expired(now=services.clock.now(), backoff=lambda _: services.options.lease_ttl)
            Sweeper(services).reconcile(complete=False)

        try:
            yield sweep
        finally:
            worker.terminate()


@contextmanager
def pgqueuer_worker(dsn: str) -> Iterator[Subject]:
    python = str(environments.install(ASYNCPG, sys.executable))
    with tempfile.TemporaryDirectory() as directory, psycopg.connect(dsn, autocommit=True) as connection:
        Path(directory, probe.GATE).touch()
        info = connection.info  # asyncpg takes what its URL omits from these variables.
        address = {
            "PGHOST": info.host,
            "PGPORT": str(info.port),
            "PGUSER": info.user,
            "PGPASSWORD": info.password,
        }
        environment = {**os.environ, **address, "PYTHONPATH": str(ROOT), "BENCH_LIMIT": ""}
        environment["BENCH_DSN"] = f"postgresql:///{info.dbname}"
        del environment["DJANGO_SETTINGS_MODULE"]
        install = [python, "-m", DRIVERS, ASYNCPG.driver, "fill", '"noop"', "0"]
        subprocess.run(install, env=environment, check=True, stdout=subprocess.DEVNULL)
        connection.execute("ALTER TABLE pgqueuer SET (autovacuum_enabled = false)")
        insert = "INSERT INTO pgqueuer (priority, status, entrypoint) SELECT 0, 'queued', 'noop' FROM generate_series(1, %s)"
        command = [python, "-m", *ASYNCPG.worker.format(concurrency=SLOTS).split()]
        with servers.background(command, Path(directory), environment):
            yield Subject("pgqueuer", "pgqueuer", "true", lambda count: connection.execute(insert, [count]))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("workloads", nargs="*", help=f"any of {', '.join(DESCRIPTIONS)}; the default is all")
    add("--jobs", type=int, default=20_000, help="the jobs that pass while the snapshot is held")
    add("--backlog", type=int, default=300, help="the measured jobs that are enqueued together")
    add("--singles", type=int, default=20, help="the measured jobs that are enqueued one at a time")
    add("--run-history", action="store_true", help="run the jobs that pass, instead of writing their rows")
    add("--top", type=int, default=0, help="the number of statements to list")
    add_postgres_option(parser)
    args = parser.parse_args()
    names = args.workloads or list(DESCRIPTIONS)
    if not set(names) <= set(DESCRIPTIONS):
        parser.error(f"the workloads are {', '.join(DESCRIPTIONS)}")
    with (
        bench_site(f"belay_bench_snapshot_{os.getpid()}", OPTIONS, force=args.postgres) as dsn,
        psycopg.connect(dsn, autocommit=True) as connection,
    ):
        from soak.bench.snapshot_jobs import WORKLOADS

        call_command("belay_migrate", verbosity=0)  # Create the partitions' indexes.
        for table in TABLES:
            connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)".encode())
        bench = Bench(connection, dsn, args)
        print("Buffers normally and with the snapshot")
        print_header("Workload", "Name", "Per job of a backlog", "Per single job", "Per sweep")
        with belay_worker() as sweep:
            for name in filter(WORKLOADS.__contains__, names):
                bench.report(Subject(name, "belay_jobs", "finished_at IS NULL", WORKLOADS[name], sweep))
        if "pgqueuer" in names:
            with pgqueuer_worker(dsn) as subject:
                bench.report(subject)


if __name__ == "__main__":
    main()
