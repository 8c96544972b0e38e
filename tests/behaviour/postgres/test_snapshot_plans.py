"""No statement reads the dead rows that an old snapshot, such as a backup's, keeps in the tables.

Every statement in ``sql/`` runs twice: for a job and keys without a history, and for ones whose earlier jobs have
finished. A new statement is included automatically. Its parameters get the value for their name in
``make_values()``, or else the default for their type, so give a value to each parameter that chooses rows.

If a statement fails, try these in order:

1. Check its values in ``snapshot_plans_helpers.py``. A default may select far more rows than a real call does.
2. Give its index scan a start: an exact key, or a lower bound such as a time or the position of the last scan. An index
   keeps the entries of dead rows, and a scan from its beginning reads them all.
3. If PostgreSQL chooses another index or sorts, use an idiom from ``django_belay/storage/postgres/statements.py``.
4. If the result depends on reading every entry, add the statement to ``READS_OWN_HISTORY`` with the reason. Use
   ``READS_ALL_HISTORY`` only for a statement that doesn't run for each job.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres import schema
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.testing.postgres import PostgresServer
from soak.database import fresh_database
from tests.behaviour.postgres.claim_plan_helpers import NOW, list_planned_statements
from tests.behaviour.postgres.snapshot_plans_helpers import (
    EARLIER,
    LINE,
    NEW,
    OLD,
    PARTITION,
    WAITER,
    get_key,
    make_params,
)


def because(reason: str, *names: str) -> dict[str, str]:
    return dict.fromkeys(names, reason)


#: The statements that read the dead rows of other jobs and keys, and why.
READS_ALL_HISTORY = {
    **because("It must find every expired lease, and runs once per sweep.", "find_expired"),
    **because("It is the fallback for a fair queue without its index.", "find_turns_unindexed"),
    **because("It must find every line, and a worker runs it once a minute.", "list_step_lines"),
    **because("It must find every line, and runs only when statistics are read.", "list_unattended_lines"),
    **because("Pruning must find every old row, and runs rarely.", "prune_rate", "prune_signals"),
    **because(
        "It must find a row at any position, and runs at most once per sweep.",
        "new_held_jobs", "page_awaiting", "page_debounced_lines", "page_held", "page_inboxes", "page_serial_lines",
        "page_signals", "page_successors",
    ),
}  # fmt: skip
#: The statements that may read the dead rows of the job or key that they are given, and why.
READS_OWN_HISTORY = {
    **because(
        "It returns or deletes all rows of a job, scope or workflow.",
        "children", "delete_jobs", "find_descendants", "find_job_data", "find_tree_members", "list_signals",
        "workflow_jobs",
        "workflow_members", "workflow_states",
    ),
    **because(
        "Only reading all of a job's, workflow's or inbox's entries proves that none is left, or committed late.",
        "find_message", "find_stranded_messages", "has_incomplete_child", "has_incomplete_spawned", "has_message",
        "has_open_member", "put_message",
    ),
    **because("It must find every job that waits on a scope.", "find_waiters", "lock_rows", "put_signal"),
    **because(
        "Only reading all of a key's entries proves that no job holds it, or that none committed late.",
        "find_by_unique_key", "find_held_keys", "find_key_holder", "find_last_runs", "find_stalled_lines",
        "find_waiting_jobs", "insert_jobs", "insert_unique", "probe_keys", "list_key_holders", "merge_calls", "release_first_jobs",
        "find_earlier_holders", "find_holders", "lock_successors", "note_outdated",
    ),
}  # fmt: skip
#: The statements that no job causes, and that are not checked.
NOT_CHECKED = {
    **because(
        "It exports a whole table.", *(name for name in list_planned_statements() if name.startswith("dump_"))
    ),
    **because("It describes whole queues for an operator.", "list_used_queues", "queue_kinds", "queue_stats"),
    **because("It runs only when statistics are read.", "count_due_by_key", "count_due_by_key_head"),
    **because("An operator runs it.", "lift_step_pauses", "erase_cap_usage"),
}

#: The finished jobs of each kind, and the dead rows that a statement may read.
COUNT, MAX_DEAD_ROWS = 200, 50

# Half of the history belongs to OLD or its key. In the other half, each job has a parent and a key of its own.
# A key allows only one unfinished job, so the jobs are inserted and finished in rounds.
HISTORY = """
DO $$ DECLARE round int; added bigint[]; BEGIN
  CREATE TEMPORARY TABLE history AS
  SELECT n, least(n, %(count)s) AS turn, CASE WHEN n <= %(count)s THEN %(old_key)s ELSE md5(n::text) END AS key,
         CASE WHEN n <= %(count)s THEN %(old)s ELSE 1000000 + n END AS owner, %(earlier)s + n * interval '1 ms' AS at
    FROM generate_series(1, 2 * %(count)s) AS n;
  PERFORM setval('belay_jobs_id_seq', 10);

  FOR round IN 1..%(count)s LOOP
    WITH inserted AS (
      INSERT INTO belay_jobs (kind, queue, state, input, meta, parent_id, unique_key, unique_mode, workflow_id,
                              wf_name, wf_deps, await_scope, await_name, ready_at, inserted_at)
      SELECT 'k', 'q', 'held', jsonb_build_object('t', key), jsonb_strip_nulls(jsonb_build_object('$serial', j.serial)),
             j.parent_id, j.unique_key, j.unique_mode, j.workflow_id, j.wf_name, array_remove(ARRAY[j.dep], NULL),
             'job:' || owner, 'go', at, at
        FROM history, LATERAL (VALUES
             (NULL, owner, '$spawn:' || owner || ':all:' || n, 'always', NULL, NULL, NULL),
             (key, NULL, key, 'incomplete', NULL, NULL, NULL),
             (NULL, NULL, '$debounce:' || key, 'incomplete', key, 'm' || n, 'm' || n - 1),
             (NULL, NULL, '$next:' || key, NULL, NULL, NULL, NULL),
             (NULL, NULL, '$debounce-next:' || key, NULL, NULL, NULL, NULL)
             ) AS j (serial, parent_id, unique_key, unique_mode, workflow_id, wf_name, dep)
       WHERE turn = round RETURNING id)
    SELECT array_agg(id) INTO added FROM inserted;
    DELETE FROM belay_jobs WHERE id = ANY (added) AND unique_mode IS NULL;  -- Debounced calls are merged.
    UPDATE belay_jobs SET state = 'awaiting' WHERE id = ANY (added) AND workflow_id IS NOT NULL;
    UPDATE belay_jobs SET state = 'ready', await_scope = NULL, await_name = NULL WHERE id = ANY (added);
    UPDATE belay_jobs SET state = 'running', attempt = 1, started_at = ready_at, lease_until = ready_at + '30 s'
     WHERE id = ANY (added);
    UPDATE belay_jobs SET state = 'succeeded', finished_at = ready_at, lease_until = NULL WHERE id = ANY (added);
  END LOOP;

  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT s.*, '{}', at FROM history, LATERAL (VALUES
         ('job:' || owner, 'go' || n),
         ('$rate_line', md5(n::text)),
         ('$rate_due', lpad(n::text, 14, '0') || '1'),
         ('$throttled:' || key, lpad(n::text, 86, '0')),
         ('$inbox', key || ':' || lpad(n::text, 19, '0')),
         ('$waiters:job:' || owner || ':go', n::text)) AS s;
  INSERT INTO belay_rate (bucket, window_start, count) SELECT '$ticket:' || key, n, 1 FROM history;
  DELETE FROM belay_signals;
  DELETE FROM belay_rate;

  -- NEW and OLD, each with a child and a workflow member that are due.
  INSERT INTO belay_jobs (id, kind, queue, state, attempt, leased_by, lease_until, inserted_at, started_at)
  SELECT id, 'k', 'q', 'running', 1, 'n:1:1', %(now)s + '30 s', %(now)s, %(now)s FROM unnest(ARRAY[%(new)s, %(old)s]) AS id;
  INSERT INTO belay_jobs (kind, queue, input, parent_id, unique_key, unique_mode, workflow_id, ready_at, inserted_at)
  SELECT 'k', 'q', jsonb_build_object('t', key), id, '$spawn:' || id || ':all:0', 'always', key, %(now)s, %(now)s
    FROM unnest(ARRAY[%(new)s, %(old)s]) AS id, lpad(id::text, 32, '0') AS key;
END $$
"""

LINE_HISTORY = """
DO $$ BEGIN
  INSERT INTO belay_signals VALUES ('$throttled:' || %(old_key)s, %(waiter)s, '{}', %(earlier)s);
  FOR round IN 1..%(count)s LOOP
    INSERT INTO belay_signals VALUES ('$rate_line', %(old_key)s, %(line)s, %(earlier)s + round * interval '1 ms')
    ON CONFLICT (scope, name) DO UPDATE SET inserted_at = excluded.inserted_at;
  END LOOP;
END $$
"""


@pytest.fixture(scope="module")
def session(postgres_server: PostgresServer) -> Iterator[PoolSession]:
    """A worker's session on a database whose whole history has passed while another session held a snapshot."""
    with (
        fresh_database(postgres_server, "belay_snapshot_plans") as database,
        psycopg.connect(database.dsn, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection,
        psycopg.connect(database.dsn, autocommit=True) as backup,
        closing(PoolSession(database.parameters, PoolOptions(size=1, prepare=True))) as session,
    ):
        schema.migrate(connection, partitions={"q": PARTITION})
        for table in ("belay_jobs", "belay_signals", "belay_rate"):  # New statistics would change the plans.
            connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)".encode())
        backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        connection.execute("SET enable_seqscan = off; SET jit = off")  # The penalty would trigger JIT.
        values = {"count": COUNT, "new": NEW, "old": OLD, "old_key": get_key(OLD)}
        connection.execute(HISTORY, {**values, "now": NOW, "earlier": EARLIER})
        connection.execute("VACUUM ANALYZE")
        connection.execute(
            LINE_HISTORY, {**values, "earlier": EARLIER, "waiter": WAITER, "line": json.dumps(LINE)}
        )
        yield session


# An index returns the entries of dead rows too, but only visible rows count as fetched. A sequential scan
# reads every dead row.
DEAD_ROWS_READ = f"""
SELECT sum(CASE WHEN relkind = 'i' THEN pg_stat_get_xact_tuples_returned(oid)
                ELSE pg_stat_get_xact_numscans(oid) * {COUNT} END - pg_stat_get_xact_tuples_fetched(oid))::int
  FROM pg_class WHERE relname ~ '^belay_(x_)?(jobs|signals|rate)' AND relkind IN ('i', 'r')
"""


class RollBack(Exception):
    pass


def count_dead_rows(session: PoolSession, name: str, params: dict[str, Any]) -> int:
    """Run a statement as a worker does, roll it back and return the number of dead rows that it read."""
    with suppress(RollBack), session.transaction() as transaction:
        transaction.run("read_meta")  # Begin the transaction.
        [(before,)] = transaction.connection.execute(DEAD_ROWS_READ.encode())
        transaction.run(name, params)
        [(after,)] = transaction.connection.execute(DEAD_ROWS_READ.encode())
        raise RollBack
    return int(after - before)


@pytest.mark.first_case
@pytest.mark.parametrize("name", [name for name in list_planned_statements() if name not in NOT_CHECKED])
def test_statement_reads_few_dead_rows(session: PoolSession, name: str) -> None:
    new, old = (count_dead_rows(session, name, make_params(name, job_id)) for job_id in (NEW, OLD))
    message = (
        f"{name} read {new} dead rows for a new job or key, and {old} for an old one. "
        "This module's docstring lists the fixes."
    )
    assert (new > MAX_DEAD_ROWS) == (name in READS_ALL_HISTORY), message
    assert old <= MAX_DEAD_ROWS or name in READS_ALL_HISTORY | READS_OWN_HISTORY, message


def test_listed_statements_exist() -> None:
    assert {*READS_ALL_HISTORY, *READS_OWN_HISTORY, *NOT_CHECKED} <= set(list_planned_statements())
