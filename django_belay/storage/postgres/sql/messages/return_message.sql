-- return_message · belay_jobs, belay_steps and belay_signals primary keys
-- Put a taken message back, only if the attempt still holds its lease and the step is not yet recorded.
WITH job AS MATERIALIZED (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = %(job_id)s::bigint AND j.state || '' = 'running' AND j.leased_by = %(leased_by)s::text
     FOR KEY SHARE
), noted AS (
  INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
  SELECT job.id,
         {next_seq},
         %(step)s::text, %(value)s::bytea, 0, 0, %(now)s::timestamptz
    FROM job
  ON CONFLICT (job_id, name) DO NOTHING
  RETURNING job_id
)
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT '$inbox', %(name)s::text, %(record)s::jsonb, %(now)s::timestamptz FROM noted
ON CONFLICT (scope, name) DO NOTHING
RETURNING name
