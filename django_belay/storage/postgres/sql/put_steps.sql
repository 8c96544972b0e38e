-- put_steps · contract §8.2 · belay_jobs and belay_steps primary keys
-- The batch version of put_step, for steps of different jobs that have no cost. No job row is updated, so KEY
-- SHARE in ID order is the only lock. Locked rows are skipped so that they do not block the batch.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
WITH given AS MATERIALIZED (
  SELECT g.job_id, g.name, g.value, g.inserted_at, g.n
    FROM unnest((SELECT %(job_ids)s::bigint[]), (SELECT %(names)s::text[]), (SELECT %(values)s::bytea[]),
                (SELECT %(nows)s::timestamptz[]))
           WITH ORDINALITY AS g (job_id, name, value, inserted_at, n)
), job AS MATERIALIZED (
  SELECT j.id, j.state, j.leased_by, j.cancel_requested, j.budget_usd_micros, j.budget_tokens,
         j.spent_usd_micros, j.spent_tokens
    FROM belay_jobs AS j
   WHERE j.id = ANY ((SELECT %(job_ids)s::bigint[])::bigint[])
   ORDER BY j.id FOR KEY SHARE SKIP LOCKED
), written AS (
  INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
  SELECT job.id,
         {next_seq},
         g.name, g.value, 0, 0, g.inserted_at
    FROM job JOIN given AS g ON g.job_id = job.id
  ON CONFLICT (job_id, name) DO NOTHING
  RETURNING job_id
)
SELECT g.n, w.job_id IS NOT NULL, s.value, s.job_id IS NOT NULL,
       job.state, job.leased_by, job.cancel_requested, job.budget_usd_micros, job.budget_tokens,
       job.spent_usd_micros, job.spent_tokens
  FROM given AS g
  JOIN job ON job.id = g.job_id
  LEFT JOIN written AS w ON w.job_id = g.job_id
  LEFT JOIN belay_steps AS s ON s.job_id = g.job_id AND s.name = g.name
