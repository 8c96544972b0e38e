-- put_steps · contract §8.2 · belay_jobs and belay_steps primary keys
-- The batch version of put_step, for steps of different jobs that have no cost. No job row is updated, so KEY
-- SHARE is the only lock. Locked rows are skipped so that they do not block the batch.
-- The steps are passed as JSON and their values as one string, because psycopg is slow to adapt arrays.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
WITH job AS MATERIALIZED (
  SELECT g.id, g.name, g.start, g.size, g.now, j.state, j.leased_by, j.cancel_requested,
         j.budget_usd_micros, j.budget_tokens, j.spent_usd_micros, j.spent_tokens
    FROM json_to_recordset((SELECT %(steps)s::json))
           AS g (id bigint, pinned_at timestamptz, name text, start int, size int, now timestamptz),
         LATERAL (SELECT j.state, j.leased_by, j.cancel_requested, j.budget_usd_micros, j.budget_tokens,
                         j.spent_usd_micros, j.spent_tokens
                    FROM belay_jobs AS j
                   WHERE j.id = g.id AND j.inserted_at = COALESCE(g.pinned_at, j.inserted_at)
                     FOR KEY SHARE SKIP LOCKED) AS j
   LIMIT (SELECT NULL::int)  -- No limit, but an estimate of 10 rows instead of 100, which could trigger JIT.
), written AS (
  INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
  SELECT job.id,
         {next_seq},
         job.name, substr(%(data)s::bytea, job.start, job.size), 0, 0, job.now
    FROM job
  ON CONFLICT (job_id, name) DO NOTHING
  RETURNING job_id
)
SELECT job.id, job.state, job.leased_by, job.cancel_requested, job.budget_usd_micros, job.budget_tokens,
       job.spent_usd_micros, job.spent_tokens
  FROM job
 WHERE job.id = ANY (ARRAY(SELECT job_id FROM written))
