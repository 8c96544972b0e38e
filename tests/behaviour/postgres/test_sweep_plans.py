"""The rows that a periodic sweep reads do not grow with the number of jobs."""

from datetime import timedelta

import pytest

from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.storage.postgres import sweeps
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.engine.test_sweeper import StorageProxy
from tests.behaviour.postgres.test_claim_plan import (  # noqa: F401 - fixtures
    NOW,
    assert_reads_few_rows,
    connection,
    database_params,
    explain,
    explain_generic,
    session,
)
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.slow

#: Jobs of each kind.
COUNT = 3_000

JOBS = """
INSERT INTO belay_jobs (id, kind, queue, state, await_scope, await_name, parent_id, meta, unique_key, unique_mode,
                        workflow_id, wf_name, wf_deps, inserted_at, started_at, finished_at)
SELECT n * 20 + job.number, 'k', 'q', job.state, CASE WHEN job.await_name IS NOT NULL THEN 'job:' || n * 20 + job.number END,
       job.await_name, job.parent_id, jsonb_strip_nulls(jsonb_build_object('$serial', job.serial)), job.unique_key,
       CASE WHEN job.unique_key IS NOT NULL THEN 'incomplete' END, job.workflow_id, job.wf_name,
       array_remove(ARRAY[job.dependency], NULL), at, at,
       CASE WHEN job.state IN ('succeeded', 'failed', 'cancelled') THEN at END
  FROM generate_series(1, %(count)s) AS n, LATERAL (SELECT %(now)s - n * interval '1 ms' AS at) AS t, LATERAL (VALUES
       (0, 'awaiting', 'go', NULL::bigint, NULL, NULL, NULL, NULL, NULL),
       (1, 'awaiting', '$any', NULL, NULL, NULL, NULL, NULL, NULL),
       (2, 'awaiting', '$children', NULL, NULL, NULL, NULL, NULL, NULL),
       (3, 'ready', NULL, n * 20 + 2, NULL, NULL, NULL, NULL, NULL),
       (4, 'succeeded', NULL, n * 20 + 2, md5(n::text), 'chat ' || n, NULL, NULL, NULL),
       (5, 'ready', NULL, NULL, md5(n::text), NULL, NULL, NULL, NULL),
       (6, 'held', NULL, NULL, md5(n::text), NULL, NULL, NULL, NULL),
       (7, 'ready', NULL, NULL, NULL, '$debounce:' || md5(n::text), NULL, NULL, NULL),
       (8, 'held', NULL, NULL, NULL, '$debounce-next:' || md5(n::text), NULL, NULL, NULL),
       (9, 'ready', NULL, NULL, NULL, NULL, 'one large workflow', 'a' || n, NULL),
       (10, 'held', NULL, NULL, NULL, NULL, 'one large workflow', 'b' || n, 'a' || n),
       (11, 'failed', NULL, NULL, NULL, NULL, NULL, NULL, NULL),
       (12, 'ready', NULL, NULL, NULL, 'chat ' || n, NULL, NULL, NULL)
       ) AS job (number, state, await_name, parent_id, serial, unique_key, workflow_id, wf_name, dependency)
"""
SIGNALS = """
INSERT INTO belay_signals
SELECT signal.*, %(now)s - n * interval '1 ms' FROM generate_series(1, %(count)s) AS n, LATERAL (VALUES
       ('job:' || n * 20, 'other', '1'::jsonb),
       ('job:' || n * 20 + 1, '$waits', '{"go": [["prices", null]]}'),
       ('$waiters:prices:go', (n * 20 + 1)::text, '{}'),
       ('$inbox', left(encode(sha256(('chat ' || n)::bytea), 'hex'), 32) || ':1',
        jsonb_build_object('address', 'chat ' || n, 'to', NULL))) AS signal
"""


@pytest.mark.parametrize("statistics", ["none", pytest.param("current", marks=pytest.mark.full)])
def test_sweep_reads_a_fixed_number_of_rows(connection, session, monkeypatch, statistics):  # noqa: F811
    monkeypatch.setattr(sweeps, "PAGE_SIZE", 20)
    monkeypatch.setattr(sweeps, "MAX_CHANGES", 20)
    connection.execute("ALTER TABLE belay_jobs SET (autovacuum_enabled = false)")
    connection.execute("ALTER TABLE belay_signals SET (autovacuum_enabled = false)")
    for insert in (JOBS, SIGNALS):
        connection.execute(insert, {"count": COUNT, "now": NOW - timedelta(minutes=2)})
    if statistics == "current":
        connection.execute("VACUUM ANALYZE belay_jobs, belay_signals")
    connection.execute("SET enable_seqscan = off")  # As on a worker's own connections.
    executed, run = [], session.run

    def record(name, params=None):
        executed.append((name, params or {}))
        return run(name, params)

    monkeypatch.setattr(session, "run", record)
    clock = SimClock(NOW)
    sweeper = Sweeper(Workbench(StorageProxy(PostgresStore(session), clock), clock).services)
    assert sweeper.reconcile(complete=False) == 0
    names = {name for name, _ in executed}
    assert names >= {"find_waiters", "find_stranded_messages", "find_stalled_workflows", "mark_late_signals"}
    executed.append(("find_needing_cleanup", {"since": NOW, "limit": 200}))
    for name, params in executed:
        if (name, params.get("since")) == ("find_needing_cleanup", NOW - sweeps.FIRST_WINDOW):
            continue  # It reads each job that has failed since the previous sweep.
        for get_plan in (explain, explain_generic):
            assert_reads_few_rows(get_plan(connection, name, params), name, get_plan.__name__)
