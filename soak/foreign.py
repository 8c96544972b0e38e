"""An independent worker that implements the wire contract with psycopg alone.

    SOAK_WORKER='python -m soak.foreign' python -m soak

Run it alone to check that the driver does not depend on django_belay, or alongside django_belay's worker to
check that they interoperate. It implements only the features that the soak test needs (§10).
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar
from uuid import uuid4

import psycopg
from psycopg.rows import namedtuple_row

QUEUES = ["default", "children", "flow"]
UNFINISHED = ["ready", "running", "awaiting", "held", "paused"]
LEASE = timedelta(seconds=6)
THREADS = 6
#: The process exits if a transaction takes longer than this. The soak test then restarts it.
HANG_TIMEOUT_S = 10.0

NODE = f"foreign-{os.getpid()}-{uuid4().hex[:8]}"
SKEW = timedelta(seconds=float(os.environ.get("SOAK_SKEW_S", "0")))

stopping = threading.Event()


def now() -> datetime:
    """Return this node's time. The contract forbids using the server's clock (§2)."""
    return datetime.now(UTC) + SKEW


class Database:
    """A thread's database connection, which is reopened if it is lost."""

    all: ClassVar[list[Database]] = []

    def __init__(self) -> None:
        self._connection: psycopg.Connection[Any] | None = None
        self.busy_since: float | None = None
        self.all.append(self)

    @contextmanager
    def transaction(self) -> Iterator[psycopg.Cursor[Any]]:
        self.busy_since = time.monotonic()
        try:
            if self._connection is None or self._connection.closed:
                self._connection = psycopg.connect(
                    os.environ["DATABASE_URL"],
                    autocommit=True,
                    connect_timeout=5,
                    prepare_threshold=None,
                    row_factory=namedtuple_row,
                )
            with self._connection.transaction(), self._connection.cursor() as cursor:
                yield cursor
        finally:
            self.busy_since = None

    def execute(self, query: str, **params: Any) -> list[Any]:
        """Run a statement in its own transaction."""
        with self.transaction() as cursor:
            return execute(cursor, query, **params)


def execute(cursor: psycopg.Cursor[Any], query: str, **params: Any) -> list[Any]:
    cursor.execute(query.encode(), params)
    return cursor.fetchall() if cursor.description else []


def lock(cursor: psycopg.Cursor[Any], name: str) -> None:
    """Take a transaction-level advisory lock. Workflows must be locked before signal scopes (§7)."""
    execute(cursor, "SELECT pg_advisory_xact_lock(hashtext(%(name)s))", name=name)


@dataclass(frozen=True)
class Outcome:
    """The column values to write when an attempt is acked (§7)."""

    state: str
    result: Any = None
    error: dict[str, Any] | None = None
    ready_at: datetime | None = None
    wait: tuple[str, str] | None = None


_CLAIM = """
WITH picked AS (
  SELECT id FROM belay_jobs
   WHERE queue = ANY(%(queues)s)
     AND ((state = 'ready' AND (ready_at IS NULL OR ready_at <= %(now)s)) OR (state = 'awaiting' AND ready_at <= %(now)s))
   ORDER BY priority, ready_at NULLS FIRST, id LIMIT 1 FOR UPDATE SKIP LOCKED)
UPDATE belay_jobs AS j
   SET state = 'running', attempt = attempt + 1, lease_until = %(until)s, leased_by = %(lease)s,
       started_at = COALESCE(started_at, %(now)s)
  FROM picked WHERE j.id = picked.id
RETURNING j.id, kind, input, attempt, max_attempts, leased_by, workflow_id, wf_name, parent_id, cancel_requested,
          lease_until
"""
_ACK = """
UPDATE belay_jobs
   SET state = %(state)s, lease_until = NULL, leased_by = NULL, result = %(result)s, errors = errors || %(error)s::jsonb,
       ready_at = %(ready_at)s, finished_at = %(finished_at)s, await_scope = %(scope)s, await_name = %(name)s,
       attempt = attempt - %(returned)s
 WHERE id = %(id)s AND state = 'running' AND attempt = %(attempt)s AND leased_by = %(lease)s AND lease_until <= %(expired_by)s
RETURNING id
"""


def claim(database: Database) -> Any | None:
    """Claim one job, or return ``None``.

    Each claim has a unique lease name, because a parked job reuses its attempt number.
    """
    lease = f"{NODE}:{uuid4().hex[:8]}"
    rows = database.execute(_CLAIM, queues=QUEUES, now=now(), until=now() + LEASE, lease=lease)
    return rows[0] if rows else None


def ack(
    cursor: psycopg.Cursor[Any], job: Any, outcome: Outcome, *, expired_by: datetime | None = None
) -> None:
    """Ack an attempt, unless its lease was lost or was renewed beyond ``expired_by``."""
    state, ready_at, (scope, name) = outcome.state, outcome.ready_at, outcome.wait or (None, None)
    is_finished = state in ("succeeded", "failed", "cancelled")
    if is_finished:
        lock_related(cursor, job)
    if scope is not None:
        lock(cursor, f"belay_sig:{scope}")
        if execute(
            cursor,
            "SELECT 1 FROM belay_signals WHERE scope = %(scope)s AND name = %(name)s",
            scope=scope,
            name=name,
        ):
            state, ready_at, scope, name = "ready", now(), None, None
    written = execute(
        cursor, _ACK, id=job.id, attempt=job.attempt, lease=job.leased_by, state=state, ready_at=ready_at,
        result=json.dumps(outcome.result).encode() if state == "succeeded" else None, scope=scope, name=name,
        error=json.dumps([outcome.error] if outcome.error else []), finished_at=now() if is_finished else None,
        returned=int(outcome.wait is not None), expired_by=expired_by or datetime.max.replace(tzinfo=UTC),
    )  # fmt: skip
    if written and is_finished:
        parents = {job.parent_id, *(settle(cursor, job.workflow_id) if job.workflow_id else ())}
        for parent in sorted(parents - {None}):
            deliver(cursor, f"job:{parent}", "$children")


def lock_related(cursor: psycopg.Cursor[Any], job: Any) -> None:
    """Lock the job's workflow, its parent and the parents of held members before updating any row (§7)."""
    parents = {job.parent_id}
    if job.workflow_id:
        lock(cursor, f"belay_wf:{job.workflow_id}")
        query = (
            "SELECT DISTINCT parent_id FROM belay_jobs WHERE workflow_id = %(workflow)s AND state = 'held'"
        )
        parents |= {member.parent_id for member in execute(cursor, query, workflow=job.workflow_id)}
    for parent in sorted(parents - {None}):
        lock(cursor, f"belay_sig:job:{parent}")


def settle(cursor: psycopg.Cursor[Any], workflow: str) -> set[int | None]:
    """Release or cancel held members until nothing changes, and return the cancelled jobs' parents (§8.3)."""
    query = "SELECT id, wf_name, state, wf_deps, wf_ignore, parent_id FROM belay_jobs WHERE workflow_id = %(workflow)s"
    members = execute(cursor, query, workflow=workflow)
    states = {member.wf_name: member.state for member in members}
    parents: set[int | None] = set()
    while True:
        before = dict(states)
        for member in members:
            if states[member.wf_name] != "held":
                continue
            dep_states = [states.get(dep) for dep in member.wf_deps]
            if any(
                state in ("failed", "cancelled") and state not in member.wf_ignore for state in dep_states
            ):
                states[member.wf_name] = "cancelled"
                parents.add(member.parent_id)
            elif all(state == "succeeded" or state in member.wf_ignore for state in dep_states):
                states[member.wf_name] = "ready"
            else:
                continue
            execute(
                cursor,
                "UPDATE belay_jobs SET state = %(state)s, finished_at = %(finished_at)s WHERE id = %(id)s AND state = 'held'",
                id=member.id,
                state=states[member.wf_name],
                finished_at=now() if states[member.wf_name] == "cancelled" else None,
            )
        if states == before:
            return parents


def deliver(cursor: psycopg.Cursor[Any], scope: str, name: str) -> None:
    """Store a signal with an empty payload and wake the jobs that await it (§8.1)."""
    lock(cursor, f"belay_sig:{scope}")
    execute(
        cursor,
        "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES (%(scope)s, %(name)s, '{}', %(now)s)"
        " ON CONFLICT (scope, name) DO UPDATE SET inserted_at = excluded.inserted_at",
        scope=scope, name=name, now=now(),
    )  # fmt: skip
    execute(
        cursor,
        "UPDATE belay_jobs SET state = 'ready', ready_at = %(now)s, await_scope = NULL, await_name = NULL"
        " WHERE state = 'awaiting' AND await_scope = %(scope)s AND await_name = %(name)s",
        scope=scope, name=name, now=now(),
    )  # fmt: skip


class StopAttempt(Exception):
    """Raised to stop the current attempt. The outcome is ``None`` if the lease was lost."""

    def __init__(self, outcome: Outcome | None) -> None:
        self.outcome = outcome


@dataclass
class Context:
    """The operations available to a running job (§8)."""

    database: Database
    job: Any
    spent: int = field(default=0, init=False)

    def record_effect(self, step: str) -> None:
        """Record in ``soak_effects`` that a step or job started executing."""
        self.database.execute(
            "INSERT INTO soak_effects (job_id, step, attempt, worker, claimed_at)"
            " VALUES (%(id)s, %(step)s, %(attempt)s, %(worker)s, %(claimed_at)s)",
            id=self.job.id, step=step, attempt=self.job.attempt, worker=os.environ.get("SOAK_WORKER_ID"),
            claimed_at=(self.job.lease_until - LEASE - SKEW).timestamp(),
        )  # fmt: skip

    def step(self, name: str, body: Callable[[], Any], *, usd_micros: int = 0) -> Any:
        """Return a step's recorded value, or run and record it. Fail the job if it is over budget (§8.2)."""
        key = {"id": self.job.id, "name": name}
        rows = self.database.execute(
            "SELECT value FROM belay_steps WHERE job_id = %(id)s AND name = %(name)s", **key
        )
        if rows:
            return json.loads(rows[0].value)
        [row] = self.database.execute("SELECT * FROM belay_jobs WHERE id = %(id)s", id=self.job.id)
        if (row.state, row.leased_by) != ("running", self.job.leased_by):
            raise StopAttempt(None)
        if row.cancel_requested:
            raise StopAttempt(Outcome("cancelled", error={"reason": "cancel_requested"}))
        self._check_budget(row)
        value = body()
        with self.database.transaction() as cursor:
            execute(
                cursor,
                "INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)"
                " SELECT %(id)s, COALESCE(MAX(seq), 0) + 1, %(name)s, %(value)s, %(usd)s, 0, %(now)s"
                "   FROM belay_steps WHERE job_id = %(id)s ON CONFLICT (job_id, name) DO NOTHING",
                **key, value=json.dumps(value).encode(), usd=usd_micros, now=now(),
            )  # fmt: skip
            [row] = execute(
                cursor,
                "UPDATE belay_jobs SET spent_usd_micros = spent_usd_micros + %(usd)s WHERE id = %(id)s"
                " RETURNING spent_usd_micros, budget_usd_micros",
                id=self.job.id, usd=usd_micros,
            )  # fmt: skip
        self._check_budget(row)
        return value

    def _check_budget(self, row: Any) -> None:
        if row.budget_usd_micros is not None and row.spent_usd_micros > row.budget_usd_micros:
            raise StopAttempt(
                Outcome("failed", error={"error": "budget_exceeded", "attempt": self.job.attempt})
            )

    def wait(self, name: str) -> Any:
        """Return a signal's payload, or park the job until the signal arrives."""
        scope = f"job:{self.job.id}"
        rows = self.database.execute(
            "SELECT payload FROM belay_signals WHERE scope = %(scope)s AND name = %(name)s",
            scope=scope,
            name=name,
        )
        if rows:
            return rows[0].payload
        raise StopAttempt(Outcome("awaiting", wait=(scope, name)))

    def fan_out(self, name: str, kind: str, queue: str, inputs: Sequence[Any]) -> list[Any]:
        """Spawn child jobs idempotently and return their results, parking until they finish (§8.4)."""
        parent = self.job.id
        keys = [f"$spawn:{parent}:{name}:{index}" for index in range(len(inputs))]

        def spawn() -> list[int]:
            with self.database.transaction() as cursor:
                for key, child_input in zip(keys, inputs, strict=True):
                    execute(
                        cursor,
                        "INSERT INTO belay_jobs (kind, queue, input, max_attempts, parent_id, unique_key, unique_mode,"
                        " ready_at, inserted_at) VALUES (%(kind)s, %(queue)s, %(input)s, 15, %(parent)s, %(key)s, 'always',"
                        " %(now)s, %(now)s) ON CONFLICT DO NOTHING",
                        kind=kind, queue=queue, input=json.dumps(child_input), parent=parent, key=key, now=now(),
                    )  # fmt: skip
            query = "SELECT id FROM belay_jobs WHERE unique_key = ANY(%(keys)s) ORDER BY id"
            return [row.id for row in self.database.execute(query, keys=keys)]

        self.step(f"$spawn:{name}", spawn)
        if self._has_unfinished_child():
            scope = f"job:{parent}"
            self.database.execute(
                "DELETE FROM belay_signals WHERE scope = %(scope)s AND name = '$children'", scope=scope
            )
            if self._has_unfinished_child():
                raise StopAttempt(Outcome("awaiting", wait=(scope, "$children")))
        query = "SELECT result FROM belay_jobs WHERE parent_id = %(parent)s"
        return [json.loads(row.result) for row in self.database.execute(query, parent=parent)]

    def _has_unfinished_child(self) -> bool:
        query = "SELECT 1 FROM belay_jobs WHERE parent_id = %(id)s AND state = ANY(%(open)s) LIMIT 1"
        return bool(self.database.execute(query, id=self.job.id, open=UNFINISHED))


def _make_body(context: Context, step: str, value: Any = None) -> Callable[[], Any]:
    def body() -> Any:
        context.record_effect(step)
        return value

    return body


def _step(context: Context, n: int, k: int, f: int) -> int:
    total = 0
    for i in range(1, k + 1):
        total += context.step(f"s{i}", _make_body(context, f"s{i}", n + i))
        if context.job.attempt <= f:
            raise RuntimeError(f"Planned failure {context.job.attempt} of {f}.")
    return total


def _parent(context: Context, vs: list[int]) -> list[int]:
    return sorted(context.fan_out("fan", "Soak.Child", "children", [{"v": v} for v in vs]))


def _awaiter(context: Context) -> dict[str, Any]:
    pre = context.step("pre", _make_body(context, "pre", 1))
    return {**context.wait("go"), "pre": pre}


def _budget(context: Context) -> None:
    for number in range(1, 6):
        context.step(f"b{number}", _make_body(context, f"b{number}"), usd_micros=200_000)


KINDS: dict[str, Callable[..., Any]] = {
    "Soak.Step": _step,
    "Soak.Child": lambda context, v: _make_body(context, "child", 2 * v)(),
    "Soak.Parent": _parent,
    "Soak.FlowStep": lambda context: context.record_effect(context.job.wf_name),
    "Soak.Awaiter": _awaiter,
    "Soak.Budget": _budget,
    "Soak.Uni": lambda context: context.record_effect("uni"),
    "Soak.Cron": lambda context: context.record_effect("cron"),
}


def run(database: Database, job: Any) -> Outcome | None:
    """Run a job and return its outcome, or ``None`` if the lease was lost."""
    if job.cancel_requested:
        return Outcome("cancelled", error={"reason": "cancel_requested"})
    try:
        return Outcome("succeeded", KINDS[job.kind](Context(database, job), **job.input))
    except StopAttempt as stop:
        return stop.outcome
    except Exception as error:
        return retry_or_fail(job, f"{type(error).__name__}: {error}")


def retry_or_fail(job: Any, message: str) -> Outcome:
    """Return an outcome that retries the job, or fails it if no attempts remain."""
    error = {"error": message, "attempt": job.attempt}
    if job.attempt >= job.max_attempts:
        return Outcome("failed", error=error)
    return Outcome("ready", error=error, ready_at=now() + timedelta(seconds=1))


running: dict[str, int] = {}  # Job IDs by lease name.


def work() -> None:
    """Claim and run jobs one at a time until the worker stops."""
    database = Database()
    while not stopping.is_set():
        job = try_database(lambda: claim(database))
        if not job:
            stopping.wait(0.1)
            continue
        running[job.leased_by] = job.id
        outcome = run(database, job)
        # Retrying is safe, because fencing ignores an ack that was already written.
        while outcome is not None and not try_database(
            lambda job=job, outcome=outcome: commit_ack(database, job, outcome)
        ):  # type: ignore[misc]
            time.sleep(0.1)
        del running[job.leased_by]


def commit_ack(database: Database, job: Any, outcome: Outcome) -> bool:
    """Ack an attempt in its own transaction."""
    with database.transaction() as cursor:
        ack(cursor, job, outcome)
    return True


def try_database(operation: Callable[[], Any]) -> Any:
    """Return the operation's result, or log a database error and return ``None``."""
    try:
        return operation()
    except psycopg.Error as error:
        print(f"{now():%H:%M:%S} {type(error).__name__}: {str(error).strip()}", file=sys.stderr, flush=True)
        return None


def run_maintenance(database: Database) -> None:
    """Renew leases, reclaim expired jobs, wake parents whose children finished, and fire the schedule."""
    database.execute(
        "UPDATE belay_jobs SET lease_until = %(until)s WHERE id = ANY(%(ids)s) AND state = 'running' AND leased_by = ANY(%(mine)s)",
        until=now() + LEASE, ids=list(running.values()), mine=list(running),
    )  # fmt: skip
    expired = "SELECT * FROM belay_jobs WHERE state = 'running' AND lease_until <= %(now)s LIMIT 20"
    for job in database.execute(expired, now=(at := now())):
        with database.transaction() as cursor:
            ack(cursor, job, retry_or_fail(job, "lease_expired"), expired_by=at)
    database.execute(
        "UPDATE belay_jobs AS j SET state = 'ready', ready_at = %(now)s, await_scope = NULL, await_name = NULL"
        " WHERE state = 'awaiting' AND await_name = '$children'"
        "   AND EXISTS (SELECT 1 FROM belay_jobs AS c WHERE c.parent_id = j.id)"
        "   AND NOT EXISTS (SELECT 1 FROM belay_jobs AS c WHERE c.parent_id = j.id AND c.state = ANY(%(open)s))",
        now=now(), open=UNFINISHED,
    )  # fmt: skip
    database.execute(
        "INSERT INTO belay_jobs (kind, queue, input, max_attempts, cron_name, cron_slot, ready_at, inserted_at)"
        " SELECT worker, 'default', input, 5, name, date_trunc('minute', %(now)s::timestamptz), %(now)s, %(now)s"
        "   FROM belay_crons WHERE NOT paused AND expression = '* * * * *' ON CONFLICT DO NOTHING",
        now=now(),
    )  # fmt: skip


def exit_on_hang() -> None:
    """Exit the process if a transaction hangs, as it does on a half-open connection."""
    while True:
        time.sleep(1)
        if any(
            database.busy_since and time.monotonic() - database.busy_since > HANG_TIMEOUT_S
            for database in Database.all
        ):
            os._exit(os.EX_TEMPFAIL)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    threads = [threading.Thread(target=work) for _ in range(THREADS)]
    for thread in [*threads, threading.Thread(target=exit_on_hang, daemon=True)]:
        thread.start()
    database = Database()
    while any(thread.is_alive() for thread in threads):
        try_database(lambda: run_maintenance(database))
        time.sleep(0.1 if stopping.is_set() else 1)


if __name__ == "__main__":
    main()
