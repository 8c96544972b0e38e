-- clear_signal_in_run · contract §8.1 · belay_jobs, belay_steps and belay_signals primary keys
-- Delete the signal and record the step atomically, only if the attempt still holds its lease.
-- The + avoids the index of ages, which looks cheap if most signals are dead.
WITH job AS MATERIALIZED (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = %(job_id)s::bigint AND j.state || '' = 'running' AND j.leased_by = %(leased_by)s::text
     AND NOT EXISTS (SELECT 1 FROM belay_steps AS s
                      WHERE s.job_id = %(job_id)s::bigint AND s.name = %(step)s::text)
     FOR KEY SHARE
), cleared AS (
  DELETE FROM belay_signals AS s USING job
   WHERE s.scope = ANY({cleared_scopes}) AND s.name = %(name)s::text
     AND s.inserted_at + interval '0' <= COALESCE(%(sent_at)s::timestamptz, 'infinity')
  RETURNING s.scope
), existed AS (
  SELECT EXISTS (SELECT FROM cleared WHERE cleared.scope IN (%(scope)s::text, {public_scope}))
), noted AS (
  INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
  SELECT job.id,
         {next_seq},
         %(step)s::text,
         convert_to(CASE WHEN (TABLE existed) THEN 'true' ELSE 'false' END, 'UTF8'),
         0, 0, %(now)s::timestamptz
    FROM job
   WHERE %(step)s::text IS NOT NULL
)
SELECT EXISTS (SELECT 1 FROM job), (TABLE existed)
