-- find_cleanups_among · belay_jobs and belay_steps primary keys
-- Return those of the jobs that need a cleanup job. The || avoids the indexes of finished jobs.
SELECT {job} FROM belay_jobs AS j
 WHERE j.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND j.state || '' IN ('cancelled', 'failed')
   AND CASE WHEN j.started_at IS NOT NULL THEN {needs_cleanup} END
