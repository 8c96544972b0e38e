-- put_steps · contract §8.2 · belay_jobs and belay_steps primary keys
-- Record steps of different jobs, charge their costs and return the run statuses. A step that ran twice is
-- charged twice. A free step takes only KEY SHARE, which blocks pruning, but not lease renewals or transitions.
-- A job that is locked or missing gets no row and no step, so that it does not block the batch. The update by
-- ctid also skips a row that changed after the statement began.
-- The steps are passed as JSON and their values as one string, because psycopg is slow to adapt arrays.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
WITH step AS MATERIALIZED (
  SELECT *
    FROM json_to_recordset((SELECT %(steps)s::json))
           AS g (id bigint, pinned_at timestamptz, name text, start int, size int, usd_micros bigint,
                 tokens bigint, now timestamptz)
   LIMIT (SELECT NULL::int)  -- No limit, but an estimate of 10 rows instead of 100, which could trigger JIT.
), charged AS (
  UPDATE belay_jobs AS j
     SET spent_usd_micros = j.spent_usd_micros + g.usd_micros, spent_tokens = j.spent_tokens + g.tokens
    FROM step AS g,
         LATERAL (SELECT j.ctid AS tid FROM belay_jobs AS j
                   WHERE (g.usd_micros <> 0 OR g.tokens <> 0)
                     AND j.id = g.id AND j.inserted_at = COALESCE(g.pinned_at, j.inserted_at)
                     FOR NO KEY UPDATE SKIP LOCKED) AS locked
   WHERE j.ctid = locked.tid
  RETURNING g.*, j.state, j.leased_by, j.cancel_requested, j.budget_usd_micros, j.budget_tokens,
            j.spent_usd_micros, j.spent_tokens
), job AS MATERIALIZED (
  SELECT * FROM charged
   UNION ALL
  SELECT *
    FROM step AS g,
         LATERAL (SELECT j.state, j.leased_by, j.cancel_requested, j.budget_usd_micros, j.budget_tokens,
                         j.spent_usd_micros, j.spent_tokens
                    FROM belay_jobs AS j
                   WHERE g.usd_micros = 0 AND g.tokens = 0
                     AND j.id = g.id AND j.inserted_at = COALESCE(g.pinned_at, j.inserted_at)
                     FOR KEY SHARE SKIP LOCKED) AS j
), written AS (
  INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
  SELECT job.id,
         {next_seq},
         job.name, substr(%(data)s::bytea, job.start, job.size), job.usd_micros, job.tokens, job.now
    FROM job
  ON CONFLICT (job_id, name) DO NOTHING
  RETURNING job_id
)
SELECT job.id, job.id = ANY (ARRAY(SELECT job_id FROM written)), job.state, job.leased_by,
       job.cancel_requested, job.budget_usd_micros, job.budget_tokens, job.spent_usd_micros, job.spent_tokens
  FROM job
