-- insert_unique · contract §5.1, §5.2, §9.2 · belay_jobs_unique_window_idx, belay_signals primary key
-- Insert one job whose unique mode is 'window' or 'always', or return its key's holder, with its kind. This is much cheaper
-- to plan and to start than insert_jobs. Returns no row after a conflict with a job that it cannot see,
-- or in a serializable transaction (see serializable.py).
-- The lookup steers the planner as _held_calls.sql does, because a plan made for a small table would scan it.
WITH holder AS (
  (SELECT j.id, j.state, j.kind FROM belay_jobs AS j, generate_series(1, (SELECT 1))
   WHERE j.unique_key = ANY ((SELECT ARRAY[%(unique_key)s::text, %(erased_key)s::text])::text[])
     AND j.unique_mode IN ('window', 'always')
   ORDER BY j.unique_key LIMIT 1)
  UNION ALL
  (SELECT j.id, j.state, j.kind FROM (SELECT (SELECT %(kept_name)s::text)) AS kept (name), LATERAL ({kept_key}) AS j)
  LIMIT 1
),
added AS (
  INSERT INTO belay_jobs (
    kind, queue, input, meta, priority, max_attempts, partition_key, budget_usd_micros, budget_tokens,
    unique_key, unique_mode, ready_at, inserted_at)
  SELECT %(kind)s::text, %(queue)s::text, %(input)s::jsonb, %(meta)s::jsonb, (%(priority)s)::int,
         %(max_attempts)s::int, %(partition_key)s::text, %(budget_usd_micros)s::bigint, %(budget_tokens)s::bigint,
         %(unique_key)s::text, %(unique_mode)s::text,
         COALESCE(%(ready_at)s::timestamptz, %(now)s::timestamptz), %(now)s::timestamptz
   WHERE CASE WHEN {is_serializable} THEN false ELSE NOT EXISTS (SELECT FROM holder) END
  ON CONFLICT DO NOTHING
  RETURNING id, state, (SELECT pg_notify({channel}, %(poke)s::text) WHERE %(poke)s::text IS NOT NULL) IS NULL
)
SELECT a.id, a.state, NULL FROM added AS a
UNION ALL
SELECT h.id, h.state, h.kind FROM holder AS h WHERE NOT {is_serializable}
