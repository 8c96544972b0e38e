-- take_message · belay_jobs, belay_steps and belay_signals primary keys
-- Move a message into the step history, only if the attempt still holds its lease. Return no row otherwise.
WITH job AS MATERIALIZED (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = %(job_id)s::bigint AND j.state || '' = 'running' AND j.leased_by = %(leased_by)s::text
     AND NOT EXISTS (SELECT 1 FROM belay_steps AS s
                      WHERE s.job_id = %(job_id)s::bigint AND s.name = %(step)s::text)
     FOR KEY SHARE
), taken AS (
  DELETE FROM belay_signals AS s USING job WHERE s.scope = '$inbox' AND s.name = %(name)s::text
  RETURNING s.name
)
INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
SELECT job.id,
       {next_seq},
       %(step)s::text, %(value)s::bytea, 0, 0, %(now)s::timestamptz
  FROM job, taken
RETURNING job_id
