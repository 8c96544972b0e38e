-- insert_jobs · contract §5.1, §5.2 · belay_jobs_unique_incomplete_idx, belay_jobs_unique_window_idx,
-- belay_jobs_cron_slot_idx, belay_signals primary key
-- IDs are allocated in input order before the insert, so results do not depend on the order of RETURNING and
-- known duplicates consume no ID. Rows are inserted in key order, so that concurrent batches with the same
-- keys cannot deadlock. If several input rows share a key, the first is inserted.
-- A successor, whose key is next_key, counts as the holder before the job that has the call's key. A replacing call's
-- row already has the successor's key, and gives the call's key as called_key. See records.succession.
-- A plain call also gets the key's last job if that has ended and may need a cleanup (belay_x_jobs_key_idx).
-- The holder of a slot counts as being of the same kind.
-- A holder that has continued is identified by its first link, which is kept for as long as the job is.
-- Returns no rows if the jobs are the children of a pinned job that no longer exists, or if new_workflow
-- already has a member (belay_jobs_workflow_idx). The lookups of workflows and keys steer the planner as
-- _held_calls.sql does, because one large workflow or a plan made for a small table would make them scan it.
-- If looks_up is NULL in a serializable transaction, no key is looked up and no job gets an ID. See serializable.py.
WITH given AS MATERIALIZED (
  SELECT g.*, {looks_up} AS looks_up
    FROM ROWS FROM (
      json_to_recordset(%(rows)s::json) AS (
        kind text, queue text, input jsonb, meta jsonb, state text, priority int,
        max_attempts int, partition_key text, ready_at timestamptz, workflow_id text,
        wf_name text, wf_deps text[], wf_ignore text[], cron_name text,
        cron_slot timestamptz, unique_key text, unique_mode text, parent_id bigint,
        budget_usd_micros bigint, budget_tokens bigint, errors jsonb, kept_name text, erased_key text,
        next_key text, called_key text)
    ) WITH ORDINALITY AS g (
      kind, queue, input, meta, state, priority,
      max_attempts, partition_key, ready_at, workflow_id,
      wf_name, wf_deps, wf_ignore, cron_name,
      cron_slot, unique_key, unique_mode, parent_id,
      budget_usd_micros, budget_tokens, errors, kept_name, erased_key, next_key, called_key, n)
   WHERE {same_job}
     AND (SELECT j.id FROM belay_jobs AS j, generate_series(1, (SELECT 1))
           WHERE j.workflow_id = ANY (ARRAY[(SELECT %(new_workflow)s::text WHERE {looks_up} OR NOT %(is_unused_id)s::bool)])
           ORDER BY j.workflow_id LIMIT 1) IS NULL
),
drawn AS MATERIALIZED (
  SELECT g.*, h.id AS holder_id, h.state AS holder_state, h.kind AS holder_kind, h.cancel_requested,
         CASE WHEN h.id IS NULL AND (g.looks_up OR (SELECT %(looks_up)s::bool) IS NOT NULL) THEN nextval(s.name) END AS id
    FROM given AS g
   CROSS JOIN (SELECT pg_get_serial_sequence('belay_jobs', 'id')::regclass AS name) AS s
    LEFT JOIN LATERAL (
      (SELECT j.id, j.state, j.kind, false AS cancel_requested
         FROM (SELECT g.next_key) AS u (key), LATERAL ({key_holder}) AS j
        WHERE g.looks_up AND g.next_key IS NOT NULL)
      UNION ALL
      (SELECT COALESCE((SELECT f.id FROM belay_jobs AS f WHERE f.id = {first_id}), j.id), j.state, j.kind, j.cancel_requested
         FROM (SELECT COALESCE(g.called_key, g.unique_key)) AS u (key), LATERAL ({key_holder}) AS j
        WHERE g.looks_up AND (g.unique_mode = 'incomplete' OR g.called_key IS NOT NULL))
      UNION ALL
      (SELECT j.id, j.state, j.kind, false FROM belay_jobs AS j, generate_series(1, (SELECT 1))
        WHERE g.looks_up AND g.unique_mode IN ('window', 'always') AND j.unique_key = ANY (ARRAY[g.unique_key, g.erased_key])
          AND j.unique_mode IN ('window', 'always')
        ORDER BY j.unique_key LIMIT 1)
      UNION ALL
      (SELECT j.id, j.state, j.kind, false FROM (SELECT g.kept_name) AS kept (name), LATERAL ({kept_key}) AS j
        WHERE g.looks_up)
      UNION ALL
      (SELECT j.id, j.state, g.kind, false FROM belay_jobs AS j
        WHERE g.looks_up AND g.cron_name IS NOT NULL AND j.cron_name = g.cron_name AND j.cron_slot = g.cron_slot
        LIMIT 1)
      UNION ALL
      (SELECT j.id, j.state, g.kind, false
         FROM (SELECT j.id, j.state FROM belay_jobs AS j, generate_series(1, (SELECT 1))
                WHERE g.looks_up AND g.next_key IS NOT NULL AND g.called_key IS NULL AND g.workflow_id IS NULL
                  AND j.unique_key = ANY (ARRAY[g.unique_key]) AND j.unique_mode || '' = 'incomplete'
                  AND j.started_at IS NOT NULL
                ORDER BY j.unique_key DESC, j.id DESC LIMIT 1) AS j
        WHERE CASE WHEN j.state IN ('failed', 'cancelled') THEN
          (SELECT true FROM belay_steps AS s
            WHERE s.job_id = j.id AND s.name IN ('$abort:declared', '$cleanup:needed') LIMIT 1) END)
      LIMIT 1
    ) AS h ON g.unique_key IS NOT NULL OR g.cron_name IS NOT NULL
),
added AS (
  INSERT INTO belay_jobs (
    id, kind, queue, state, input, meta, priority, attempt, max_attempts, partition_key,
    ready_at, workflow_id, wf_name, wf_deps, wf_ignore, cron_name, cron_slot,
    unique_key, unique_mode, parent_id, budget_usd_micros, budget_tokens,
    spent_usd_micros, spent_tokens, errors, cancel_requested, inserted_at, finished_at)
  SELECT d.id, d.kind, d.queue, d.state, d.input, d.meta, d.priority, 0, d.max_attempts, d.partition_key,
         COALESCE(d.ready_at, %(now)s::timestamptz), d.workflow_id, d.wf_name,
         COALESCE(d.wf_deps, '{}'), COALESCE(d.wf_ignore, '{}'), d.cron_name, d.cron_slot,
         d.unique_key, d.unique_mode, d.parent_id, d.budget_usd_micros, d.budget_tokens,
         0, 0, COALESCE(d.errors, '[]'), false, %(now)s::timestamptz,
         CASE WHEN d.state = 'failed' THEN %(now)s::timestamptz END
    FROM drawn AS d
   WHERE d.id IS NOT NULL
   ORDER BY d.unique_key COLLATE "C", d.unique_mode = 'incomplete',
            CASE WHEN d.unique_key IS NULL THEN d.cron_name END COLLATE "C",
            CASE WHEN d.unique_key IS NULL THEN d.cron_slot END, d.n
  ON CONFLICT DO NOTHING
  RETURNING id, queue, state, ready_at
),
-- A job without a key was skipped because its ID is in use. Inserting it again fails the whole statement.
refused AS (
  INSERT INTO belay_jobs (id, kind, queue, inserted_at)
  SELECT d.id, d.kind, d.queue, %(now)s::timestamptz
    FROM drawn AS d
   WHERE d.unique_key IS NULL AND d.cron_name IS NULL AND d.id IS NOT NULL
     AND d.id NOT IN (SELECT a.id FROM added AS a)
)
SELECT d.id, a.id IS NOT NULL, d.holder_id, d.holder_state, d.holder_kind, d.cancel_requested,
       (SELECT count(pg_notify({channel}, p.payload))
          FROM unnest(%(poked)s::text[], %(pokes)s::text[]) AS p (queue, payload)
         WHERE p.queue IN (SELECT b.queue FROM added AS b
                            WHERE b.state = 'ready' AND b.ready_at <= %(now)s::timestamptz))
  FROM drawn AS d
  LEFT JOIN added AS a ON a.id = d.id
 ORDER BY d.n
