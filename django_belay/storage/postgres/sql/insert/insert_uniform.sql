-- insert_uniform · contract §5.1, §9.2
-- Insert jobs that differ only in their input. They have no unique key or cron slot, so ON CONFLICT would
-- only slow down each row. IDs are allocated in input order. The subquery in RETURNING runs once.
INSERT INTO belay_jobs (
  kind, queue, input, meta, priority, max_attempts, partition_key, budget_usd_micros, budget_tokens,
  ready_at, inserted_at)
SELECT %(kind)s::text, %(queue)s::text, i.input::jsonb, %(meta)s::jsonb, (%(priority)s)::int,
       %(max_attempts)s::int, %(partition_key)s::text, %(budget_usd_micros)s::bigint, %(budget_tokens)s::bigint,
       COALESCE(%(ready_at)s::timestamptz, %(now)s::timestamptz), %(now)s::timestamptz
  FROM json_array_elements(%(inputs)s::json) AS i (input)
RETURNING id, (SELECT pg_notify({channel}, %(poke)s::text) WHERE %(poke)s::text IS NOT NULL) IS NULL
