"""A PostgreSQL primary with an asynchronous standby, behind a PgBouncer pool that is smaller than the load.

Each failover loses running jobs, and the promoted standby gives their IDs to new jobs before the workers
reconnect. The ``ownership`` check then looks for data that a lost run left in a new job.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import psycopg

from django_belay.records.reserved import EFFECTS
from django_belay.testing.embedded import Cluster, start_cluster
from soak.backends import migrate
from soak.bouncer import Bouncer, find_program
from soak.clusters import Standby, start_standby
from soak.driver.checks import CheckResult
from soak.driver.postgres import PostgresDriver
from soak.driver.repeats import Period
from soak.driver.rows import NewJob, Snapshot, read_effects
from soak.driver.values import read_value
from soak.plan import Events, Plan
from soak.workers import WorkerPool

POOL_SIZE: Final = 4
#: The number of jobs that each failover loses. They could hold more connections than the pool has.
LOST_JOBS: Final = 12
#: A standby's sequence is up to this many values ahead of its newest row.
SEQUENCE_LEAD: Final = 32
WAIT_S: Final = 20.0

_RECORDS: Final = """
SELECT j.id, j.input ->> 'owner', r.label, r.value
  FROM belay_jobs AS j,
       LATERAL (SELECT 'step ' || name, value FROM belay_steps WHERE job_id = j.id
                UNION ALL
                SELECT 'event ' || seq, convert_to(payload::text, 'UTF8') FROM belay_events WHERE job_id = j.id
                UNION ALL
                SELECT 'result', j.result) AS r (label, value)
 WHERE j.kind = 'Soak.Owner'
"""


class FailoverDriver(PostgresDriver):
    """A driver that reads the executions from a file, so that no failover loses their records."""

    def __init__(self, dsn: str, effects: Path) -> None:
        super().__init__(dsn)
        self.effects = effects

    def switch_to(self, dsn: str) -> None:
        self.close()
        self._dsn = dsn

    def load(self) -> Snapshot:
        return replace(super().load(), effects=read_effects(self.effects))


class FailoverBackend:
    """Embedded servers that the workers reach through PgBouncer, and the driver directly."""

    has_transactions = False
    notes: tuple[str, ...] = ()
    ownerless: tuple[Period, ...] = ()

    def __init__(self, directory: Path) -> None:
        program = find_program()
        if program is None:
            raise SystemExit("The failover soak test needs PgBouncer. Install it and try again.")
        self._stack = ExitStack()
        self._primary = self._first = start_cluster()
        self._stack.callback(self._primary.stop)
        migrate(self._primary.dsn)
        self.driver = FailoverDriver(self._primary.dsn, directory / "effects")
        self.driver.prepare()
        self._standby = self._start_standby(self._primary)
        self._bouncer = Bouncer(program, self._primary, pool_size=POOL_SIZE)
        self._stack.callback(self._bouncer.close)
        self._interrupted = 0
        self.environment = {
            "DATABASE_URL": self._bouncer.dsn(self._primary.dsn),
            "SOAK_EFFECTS": str(self.driver.effects),
        }
        self.name = f"PostgreSQL {self.driver.version()}, asynchronous standby, PgBouncer pool of {POOL_SIZE}"

    def _start_standby(self, primary: Cluster) -> Standby:
        cluster = start_standby(primary)
        self._stack.callback(cluster.stop)
        return cluster

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        if events.is_due("failover", plan.failover_s):
            start = time.time()
            interrupted = self._fail_over(workers)
            self._interrupted += interrupted
            events.record_fault("Asynchronous failover", start, loses_writes=True)
            events.record("ID of a running job reissued", interrupted)

    def _fail_over(self, workers: WorkerPool) -> int:
        """Replace the primary with a standby that is behind. Return the number of running jobs it lacks."""
        old, new = self._primary, self._standby
        [(position,)] = _query(old, "SELECT pg_current_wal_lsn()")
        # The checks rely on the driver's earlier writes.
        if not _wait(lambda: _query(new, "SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s", position), workers):
            raise TimeoutError("The standby did not catch up.")
        new.stop_server()
        _query(old, "SELECT nextval('belay_jobs_id_seq') FROM generate_series(0, %s)", SEQUENCE_LEAD)
        lost = self.driver.insert([_make_job(steps=100) for _ in range(LOST_JOBS)])
        started = "SELECT id FROM belay_jobs WHERE id = ANY(%s) AND state = 'running' AND spent_tokens > 0"
        _wait(lambda: len(_query(old, started, lost)) == len(lost), workers)
        running = _query(old, started, lost)
        _crash(old)
        new.start()
        new.promote()
        self.driver.switch_to(new.dsn)
        while self.driver.insert([_make_job(steps=2)])[0] < lost[-1]:
            pass
        self._bouncer.point_at(new)
        self._bouncer.command("RELOAD")
        if old is not self._first:  # PgBouncer's files are in the first server's directory.
            old.stop()
        self._primary, self._standby = new, self._start_standby(new)
        return len(running)

    def finish(self, events: Events, pauses: list[float]) -> list[float]:
        return pauses

    def run_final_checks(self) -> list[CheckResult]:
        """Check that IDs were reissued, and that each job's steps, events and result are its own."""
        records = _query(self._primary, _RECORDS)
        violations = [
            f"the {label} of job {job_id} belongs to {read_value(value)}, not to {owner}"
            for job_id, owner, label, value in records
            # The record of a job's side effects has no room for the owner's token.
            if read_value(value) != owner and not label.startswith(f"step {EFFECTS}")
        ]
        return [
            CheckResult("failover", self._interrupted, []),
            CheckResult("ownership", len(records), violations),
        ]

    def close(self) -> None:
        self.driver.close()
        self._stack.close()


def _make_job(*, steps: int) -> NewJob:
    owner = uuid4().hex
    arguments = {"owner": owner, "steps": steps}
    return NewJob(kind="Soak.Owner", queue="default", max_attempts=15, input=arguments, expected=owner)


def _query(cluster: Cluster, query: str, *params: Any) -> list[tuple[Any, ...]]:
    with psycopg.connect(cluster.dsn, autocommit=True) as connection:
        return connection.execute(query.encode(), params or None).fetchall()


def _wait(condition: Callable[[], object], workers: WorkerPool) -> bool:
    """Keep the workers running until ``condition`` is true. Return false after ``WAIT_S``."""
    deadline = time.monotonic() + WAIT_S
    while not (is_met := bool(condition())) and time.monotonic() < deadline:
        workers.restart_exited()
        time.sleep(0.1)
    return is_met


def _crash(cluster: Cluster) -> None:
    """Stop a server immediately, without a checkpoint."""
    if pid := cluster.find_pid():
        os.kill(pid, signal.SIGQUIT)
    while cluster.find_pid():
        time.sleep(0.05)
