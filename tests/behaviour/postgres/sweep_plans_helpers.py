"""Helpers that ``test_sweep_plans.py`` shares with other test modules."""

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
