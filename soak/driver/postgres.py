"""The PostgreSQL driver, implemented in SQL from the wire contract.

The belay_* tables must already exist. The driver adds ``soak_ledger`` for inserted jobs and ``soak_effects``
for executions. Triggers record two contract violations: claims of running jobs in ``soak_leases``, and
workflow members that became ready too early in ``soak_releases``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Final, TypeVar
from uuid import uuid4

import psycopg
from psycopg.types.json import Jsonb

from .rows import Effect, Job, LedgerEntry, NewJob, Snapshot, Step
from .waves import CRON_KIND, CRON_NAME

T = TypeVar("T")

_TABLES: Final = """
CREATE TABLE soak_effects (
  id bigserial PRIMARY KEY, job_id bigint NOT NULL, step text NOT NULL, attempt int NOT NULL, tag text,
  worker text, claimed_id bigint, claimed_at float8,
  started_at float8 NOT NULL DEFAULT extract(epoch FROM clock_timestamp()));
CREATE INDEX ON soak_effects (job_id);
CREATE TABLE soak_ledger (job_id bigint PRIMARY KEY, kind text NOT NULL, expected jsonb, batch uuid NOT NULL);
CREATE INDEX ON soak_ledger (batch);
CREATE TABLE soak_leases (id bigserial PRIMARY KEY, job_id bigint NOT NULL, was text, now text);
CREATE FUNCTION soak_note_lease() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO soak_leases (job_id, was, now)
  VALUES (NEW.id, OLD.leased_by || ' #' || OLD.attempt, NEW.leased_by || ' #' || NEW.attempt);
  RETURN NULL;
END $$;
CREATE TRIGGER soak_leases AFTER UPDATE ON belay_jobs FOR EACH ROW
  WHEN (OLD.state = 'running' AND NEW.state = 'running' AND
        (OLD.leased_by IS DISTINCT FROM NEW.leased_by OR OLD.attempt <> NEW.attempt))
  EXECUTE FUNCTION soak_note_lease();
CREATE TABLE soak_releases (id bigserial PRIMARY KEY, job_id bigint NOT NULL, dep text, state text);
CREATE FUNCTION soak_note_release() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO soak_releases (job_id, dep, state)
  SELECT NEW.id, wf_name, state FROM belay_jobs
   WHERE workflow_id = NEW.workflow_id AND wf_name = ANY(NEW.wf_deps) AND state <> 'succeeded';
  RETURN NULL;
END $$;
CREATE TRIGGER soak_releases AFTER UPDATE ON belay_jobs FOR EACH ROW
  WHEN (OLD.state = 'held' AND NEW.state = 'ready') EXECUTE FUNCTION soak_note_release();
"""
_INSERT: Final = """
INSERT INTO belay_jobs (
  kind, queue, state, input, max_attempts, workflow_id, wf_name, wf_deps, unique_key, unique_mode,
  budget_usd_micros, attempt, errors, spent_usd_micros, spent_tokens, cancel_requested, ready_at, inserted_at)
VALUES (
  %(kind)s, %(queue)s, %(state)s, %(input)s, %(max_attempts)s, %(workflow_id)s, %(wf_name)s, %(wf_deps)s,
  %(unique_key)s, %(unique_mode)s, %(budget)s, 0, '[]', 0, 0, false, %(now)s, %(now)s)
ON CONFLICT DO NOTHING RETURNING id
"""


class PostgresDriver:
    """Insert jobs and signals and read the results, retrying while the server restarts.

    Args:
        dsn: A connection string that bypasses any proxy.
    """

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn
        self._connection: psycopg.Connection[Any] | None = None

    def prepare(self) -> None:
        """Create the soak test's tables and schedule."""
        self._retry(lambda connection: connection.execute(_TABLES))  # type: ignore[call-overload]
        self._retry(
            lambda connection: connection.execute(
                "INSERT INTO belay_crons (name, expression, worker, input, opts, paused, updated_at)"
                " VALUES (%s, '* * * * *', %s, '{}', '{\"max_attempts\": 5}', false, %s)",
                (CRON_NAME, CRON_KIND, _now()),
            )
        )

    def insert(self, jobs: Sequence[NewJob]) -> list[int]:
        """Insert jobs with their ledger entries, and return the IDs of those that were not duplicates."""
        batch = uuid4()

        def work(connection: psycopg.Connection[Any]) -> list[int]:
            rows = connection.execute("SELECT job_id FROM soak_ledger WHERE batch = %s ORDER BY 1", (batch,))
            ids = [row[0] for row in rows]
            if ids:  # An earlier try committed, but its response was lost.
                return ids
            with connection.transaction():
                for job in jobs:
                    row = connection.execute(_INSERT, _values(job)).fetchone()
                    if row is None:
                        continue
                    ids.append(row[0])
                    entry = (row[0], job.kind, Jsonb(job.expected), batch)
                    connection.execute("INSERT INTO soak_ledger VALUES (%s, %s, %s, %s)", entry)
            return ids

        return self._retry(work)

    def signal(self, job_id: int, name: str, payload: Any) -> None:
        """Deliver a signal to a job's own scope (§8.1)."""
        scope = f"job:{job_id}"

        def work(connection: psycopg.Connection[Any]) -> None:
            with connection.transaction():
                connection.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", (f"belay_sig:{scope}",))
                connection.execute(
                    "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES (%s, %s, %s, %s)"
                    " ON CONFLICT (scope, name) DO UPDATE SET payload = excluded.payload,"
                    " inserted_at = excluded.inserted_at",
                    (scope, name, Jsonb(payload), _now()),
                )
                connection.execute(
                    "UPDATE belay_jobs SET state = 'ready', ready_at = %s, await_scope = NULL, await_name = NULL"
                    " WHERE state = 'awaiting' AND await_scope = %s AND await_name = %s",
                    (_now(), scope, name),
                )

        self._retry(work)

    def has_schedule_fired(self) -> bool:
        query = "SELECT 1 FROM belay_jobs WHERE cron_name = %s LIMIT 1"
        return self._retry(lambda connection: connection.execute(query, (CRON_NAME,)).fetchone()) is not None

    def stop_schedule(self) -> None:
        self._retry(
            lambda connection: connection.execute(
                "UPDATE belay_crons SET paused = true, updated_at = %s WHERE name = %s", (_now(), CRON_NAME)
            )
        )

    def count_unfinished(self) -> int:
        return int(
            self._retry(
                lambda connection: connection.execute(
                    "SELECT count(*) FROM belay_jobs WHERE state IN ('ready', 'running', 'awaiting', 'held', 'paused')"
                ).fetchone()
            )[0]
        )

    def cut_connections(self, share: float, rng: Callable[[], float]) -> int:
        """Terminate a random share of the database's other connections, and return their number."""

        def work(connection: psycopg.Connection[Any]) -> int:
            rows = connection.execute(
                "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            ).fetchall()
            chosen = [pid for (pid,) in rows if rng() < share]
            connection.execute("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) AS pid", (chosen,))
            return len(chosen)

        return self._retry(work)

    def load(self) -> Snapshot:
        return self._retry(_load)

    def version(self) -> str:
        return str(self._retry(lambda connection: connection.execute("SHOW server_version").fetchone())[0])

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    def _retry(self, work: Callable[[psycopg.Connection[Any]], T], *, timeout_s: float = 120.0) -> T:
        """Call ``work`` with a connection, reconnecting and retrying on operational errors."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                if self._connection is None or self._connection.closed:
                    self._connection = psycopg.connect(self._dsn, autocommit=True, connect_timeout=5)
                return work(self._connection)
            except psycopg.OperationalError:
                if self._connection is not None:
                    self._connection.close()
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)


def _now() -> datetime:
    return datetime.now(UTC)


def _values(job: NewJob) -> dict[str, Any]:
    return {
        "kind": job.kind,
        "queue": job.queue,
        "state": "held" if job.wf_deps else "ready",
        "input": Jsonb(job.input),
        "max_attempts": job.max_attempts,
        "workflow_id": job.workflow_id,
        "wf_name": job.wf_name,
        "wf_deps": list(job.wf_deps),
        "unique_key": job.unique_key,
        "unique_mode": None if job.unique_key is None else "always",
        "budget": job.budget_usd_micros,
        "now": _now(),
    }


def _load(connection: psycopg.Connection[Any]) -> Snapshot:
    columns = (
        "id, kind, state, attempt, max_attempts, result, errors, workflow_id, wf_name, wf_deps, parent_id,"
        " unique_key, cron_slot::text, spent_usd_micros, budget_usd_micros, queue"
    )
    names = [column.strip().removesuffix("::text") for column in columns.split(",")]
    jobs = connection.execute(f"SELECT {columns} FROM belay_jobs").fetchall()  # type: ignore[call-overload]
    steps = connection.execute("SELECT job_id, name, usd_micros FROM belay_steps").fetchall()
    effects = connection.execute(
        "SELECT job_id, step, attempt, worker, coalesce(claimed_at, started_at), started_at, claimed_id"
        " FROM soak_effects ORDER BY id"
    ).fetchall()
    ledger = connection.execute("SELECT job_id, kind, expected FROM soak_ledger").fetchall()
    leases = connection.execute("SELECT job_id, was, now FROM soak_leases").fetchall()
    releases = connection.execute("SELECT job_id, dep, state FROM soak_releases").fetchall()
    return Snapshot(
        jobs={row[0]: Job(**dict(zip(names, row, strict=True))) for row in jobs},
        steps=[Step(*row) for row in steps],
        effects=[Effect(*row) for row in effects],
        ledger=[LedgerEntry(*row) for row in ledger],
        leases=[
            f"the lease of running job {job_id} changed from {old} to {new}" for job_id, old, new in leases
        ],
        releases=[f"job {job_id} became ready while {dep!r} was {state}" for job_id, dep, state in releases],
    )
