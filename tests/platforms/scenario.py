"""Run the soak test's jobs and checks with real workers on a test database."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from soak.driver import checks
from soak.driver.postgres import PostgresDriver
from soak.driver.rows import NewJob
from soak.driver.waves import CRON_NAME, SIGNAL, make_wave, signal_payload
from tests.integration.workers import Worker, eventually
from tests.prerequisites import ROOT

SETTINGS: Final = "tests.platforms.settings"
CHILD_CONCURRENCY: Final = 2
#: The lease outlasts every fault in these tests, so no step should run twice.
OPTIONS: Final[Mapping[str, Any]] = {
    "QUEUES": {
        "default": 20,
        "children": {"limit": 20, "global_limit": CHILD_CONCURRENCY},
        "flow": 10,
        "features": 1,
    },
    "LEASE_TTL": 30,
    "CRON_INTERVAL": 1,
}


class Scenario:
    """A database with workers that run waves of soak jobs.

    Args:
        dsn: A connection string that bypasses any pooler.
        path: The directory for worker logs.
    """

    def __init__(self, dsn: str, path: Path) -> None:
        self.dsn = dsn
        self._path = path
        self._driver = PostgresDriver(dsn)
        self._rng = random.Random(7)
        self._waves = 0
        self._awaiting: dict[int, int] = {}
        self.workers: list[Worker] = []

    def prepare(self) -> None:
        """Create the tables and a schedule with a missed slot, so that the schedule fires immediately."""
        self.run("django", "belay_migrate")
        self._driver.prepare()
        with self.connect() as connection:
            connection.execute("UPDATE belay_crons SET updated_at = now() - interval '2 hours'")
            connection.execute(
                "INSERT INTO belay_x_cron_slots VALUES (%s, date_trunc('minute', now()) - interval '1 hour', now())",
                (CRON_NAME,),
            )

    def run(self, module: str, *arguments: str, through: str | None = None) -> str:
        """Run a Python module against the database, assert that it succeeds, and return its output."""
        environment = {
            **os.environ,
            "DATABASE_URL": through or self.dsn,
            "DJANGO_SETTINGS_MODULE": SETTINGS,
        }
        command = [sys.executable, "-m", module, *arguments]
        result = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def connect(self) -> psycopg.Connection[Any]:
        """Open a direct connection in autocommit mode."""
        return psycopg.connect(self.dsn, autocommit=True)

    def start_worker(
        self, through: str | None = None, *, options: Mapping[str, Any] | None = None, **settings: Any
    ) -> Worker:
        """Start a worker and wait until it is ready.

        Args:
            through: A connection string to use instead of the direct connection.
            options: The storage options.
            settings: Further keys of the ``BELAY`` setting, and ``DATABASE`` for those of the default database.
        """
        belay = {**OPTIONS, **settings, "STORAGE": {"OPTIONS": dict(options or {})}}
        environment = {
            "DJANGO_SETTINGS_MODULE": SETTINGS,
            "DATABASE_URL": through or self.dsn,
            "BELAY_TEST_WORKER_OPTIONS": json.dumps(belay),
        }
        worker = Worker(self._path, ["-m", "django", "belay_worker"], environment)
        self.workers.append(worker)
        worker.await_log("is ready")
        return worker

    def insert_waves(self, waves: int = 1) -> None:
        """Insert jobs that use steps, child jobs, signals, workflows, unique keys and budgets."""
        for _ in range(waves):
            self._waves += 1
            for jobs in make_wave(self._waves, self._rng):
                for job, job_id in zip(jobs, self._driver.insert(jobs), strict=False):
                    if job.kind == "Soak.Awaiter":
                        self._awaiting[job_id] = self._waves

    def enqueue(self, kind: str, *, queue: str = "default", **input_: Any) -> int:
        """Insert an additional job that is expected to succeed."""
        job = NewJob(kind=kind, queue=queue, max_attempts=5, input=input_, expected=None)
        return self._driver.insert([job])[0]

    def has_finished(self, count: int = 1) -> bool:
        """Return whether at least ``count`` jobs have finished."""
        with self.connect() as connection:
            row = connection.execute(
                "SELECT count(*) FROM belay_jobs WHERE finished_at IS NOT NULL"
            ).fetchone()
        return row is not None and row[0] >= count

    def assert_completes(self, *, timeout_s: float = 60.0) -> None:
        """Assert that all jobs finish correctly, no step runs twice and no worker process restarts."""
        for job_id, number in self._awaiting.items():
            self._driver.signal(job_id, SIGNAL, signal_payload(number))
        eventually(self._driver.has_schedule_fired, what="the missed slot")
        self._driver.stop_schedule()
        eventually(self._is_drained, timeout_s=timeout_s, what=self._describe)
        snapshot = self._driver.load()
        assert list(checks.describe_violations(checks.run_checks(snapshot))) == []
        for worker in self.workers:
            assert worker.process.poll() is None, worker.log
            assert worker.log.count("is ready") == 1, worker.log

    def _is_drained(self) -> bool:
        """Return whether all jobs have finished. Also assert that global concurrency is within its limit."""
        with self.connect() as connection:
            row = connection.execute(
                "SELECT count(*) FROM belay_jobs WHERE queue = 'children' AND state = 'running'"
            ).fetchone()
        assert row is not None
        assert row[0] <= CHILD_CONCURRENCY
        return self._driver.count_unfinished() == 0

    def _describe(self) -> str:
        with self.connect() as connection:
            rows = connection.execute(
                "SELECT id, kind, state, attempt, errors FROM belay_jobs WHERE finished_at IS NULL LIMIT 10"
            ).fetchall()
        return "\n".join([*map(str, rows), *(worker.log[-3000:] for worker in self.workers)])

    def close(self) -> None:
        for worker in self.workers:
            worker.close()
        self._driver.close()


@contextmanager
def create_scenario(dsn: str, path: Path, name: str) -> Iterator[Scenario]:
    """Create a database on the server and yield a scenario that uses it."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{name}"'.encode())
    scenario = Scenario(make_conninfo(dsn, dbname=name), path)
    try:
        scenario.prepare()
        yield scenario
    finally:
        scenario.close()
