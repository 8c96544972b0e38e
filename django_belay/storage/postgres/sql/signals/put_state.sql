-- put_state · belay_jobs and belay_signals primary keys
-- Replace a job's published value, only if the attempt still holds its lease. KEY SHARE blocks pruning
-- and erasing, but not lease renewals.
WITH job AS MATERIALIZED (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = %(job_id)s::bigint AND j.state || '' = 'running' AND j.leased_by = %(leased_by)s::text
     FOR KEY SHARE
)
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
SELECT 'job:' || job.id, '$state', %(payload)s::jsonb, %(now)s::timestamptz FROM job
ON CONFLICT (scope, name) DO UPDATE
   SET payload = EXCLUDED.payload,
       inserted_at = {signal_timestamp}
RETURNING s.name
