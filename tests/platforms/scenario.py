"""A database, workers on it, and jobs of all kinds that have to come through whatever befalls it."""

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
from soak.driver.postgres import PostgresDoor
from soak.driver.rows import NewJob
from soak.driver.waves import CRON_NAME, SIGNAL, payload_of, wave
from tests.integration.workers import ROOT, Worker, eventually

SETTINGS: Final = "tests.platforms.settings"
CHILDREN_AT_ONCE: Final = 2
#: A lease outlasts every fault here: no job has a reason to run again.
OPTIONS: Final[Mapping[str, Any]] = {
    "QUEUES": {
        "default": 20,
        "children": {"limit": 20, "global_limit": CHILDREN_AT_ONCE},
        "flow": 10,
    },
    "LEASE_TTL": 30,
    "CRON_INTERVAL": 1,
}


class Scene:
    """Waves of the soak's eight kinds on one database, and the soak's checks at the end.

    Args:
        dsn: Names the database itself, past every pooler.
        path: For the workers' logs.
    """

    def __init__(self, dsn: str, path: Path) -> None:
        self.dsn = dsn
        self._path = path
        self._door = PostgresDoor(dsn)
        self._chance = random.Random(7)
        self._waves = 0
        self._awaiting: dict[int, int] = {}
        self.workers: list[Worker] = []

    def prepare(self) -> None:
        """Make the tables, and a schedule with a slot that was missed."""
        self.run("django", "belay_migrate")
        self._door.prepare()
        with self.connect() as connection:
            connection.execute("UPDATE belay_crons SET updated_at = now() - interval '2 hours'")
            connection.execute(
                "INSERT INTO belay_x_cron_slots VALUES (%s, date_trunc('minute', now()) - interval '1 hour', now())",
                (CRON_NAME,),
            )

    def run(self, module: str, *arguments: str, through: str | None = None) -> str:
        """What a module says that works on the database, and ends well."""
        environment = {
            **os.environ,
            "DATABASE_URL": through or self.dsn,
            "DJANGO_SETTINGS_MODULE": SETTINGS,
        }
        command = [sys.executable, "-m", module, *arguments]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def connect(self) -> psycopg.Connection[Any]:
        """A connection past every pooler, in autocommit."""
        return psycopg.connect(self.dsn, autocommit=True)

    def start_worker(self, through: str | None = None, *, options: Mapping[str, Any] | None = None) -> Worker:
        """A worker that reaches the database ``through`` a connection string, and works already.

        Args:
            options: Of the storage.
        """
        belay = {**OPTIONS, "STORAGE": {"OPTIONS": dict(options or {})}}
        environment = {
            "DJANGO_SETTINGS_MODULE": SETTINGS,
            "DATABASE_URL": through or self.dsn,
            "BELAY_TEST_WORKER_OPTIONS": json.dumps(belay),
        }
        worker = Worker(self._path, ["-m", "django", "belay_worker"], environment)
        self.workers.append(worker)
        worker.await_log("is ready")
        return worker

    def put_in(self, waves: int = 1) -> None:
        """Jobs that run steps, have children, wait for signals, follow each other, are unique, spend budgets."""
        for _ in range(waves):
            self._waves += 1
            for jobs in wave(self._waves, self._chance):
                for job, job_id in zip(jobs, self._door.insert(jobs), strict=False):
                    if job.kind == "Soak.Awaiter":
                        self._awaiting[job_id] = self._waves

    def enqueue(self, kind: str, **input_: Any) -> int:
        """One more job, that has to succeed."""
        job = NewJob(kind=kind, queue="default", max_attempts=5, input=input_, expected=None)
        return self._door.insert([job])[0]

    def has_ended(self, count: int = 1) -> bool:
        """Whether so many jobs have."""
        with self.connect() as connection:
            row = connection.execute(
                "SELECT count(*) FROM belay_jobs WHERE finished_at IS NOT NULL"
            ).fetchone()
        return row is not None and row[0] >= count

    def assert_all_is_well(self, *, timeout_s: float = 60.0) -> None:
        """Everything ends, by the workers that were there all the time, with nothing lost or done twice."""
        for job_id, number in self._awaiting.items():
            self._door.signal(job_id, SIGNAL, payload_of(number))
        eventually(self._has_fired, what="the missed slot")
        self._door.stop_schedule()
        eventually(self._is_quiet, timeout_s=timeout_s, what=self._describe)
        found = self._door.load()
        assert list(checks.told(checks.judge(found))) == []
        assert not checks.ran_again(found)
        for worker in self.workers:
            assert worker.process.poll() is None, worker.log
            assert worker.log.count("is ready") == 1, worker.log

    def _has_fired(self) -> bool:
        with self.connect() as connection:
            return (
                connection.execute("SELECT 1 FROM belay_jobs WHERE cron_name IS NOT NULL").fetchone()
                is not None
            )

    def _is_quiet(self) -> bool:
        """Whether nothing is open; looks at the limit of all workers on the way."""
        with self.connect() as connection:
            row = connection.execute(
                "SELECT count(*) FROM belay_jobs WHERE queue = 'children' AND state = 'running'"
            ).fetchone()
        assert row is not None
        assert row[0] <= CHILDREN_AT_ONCE
        return self._door.count_open() == 0

    def _describe(self) -> str:
        with self.connect() as connection:
            rows = connection.execute(
                "SELECT id, kind, state, attempt, errors FROM belay_jobs WHERE finished_at IS NULL LIMIT 10"
            ).fetchall()
        return "\n".join([*map(str, rows), *(worker.log[-3000:] for worker in self.workers)])

    def close(self) -> None:
        """End what runs."""
        for worker in self.workers:
            worker.end()
        self._door.close()


@contextmanager
def scene_on(dsn: str, path: Path, name: str) -> Iterator[Scene]:
    """A scene on a fresh database of a server."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{name}"'.encode())
    scene = Scene(make_conninfo(dsn, dbname=name), path)
    try:
        scene.prepare()
        yield scene
    finally:
        scene.close()
