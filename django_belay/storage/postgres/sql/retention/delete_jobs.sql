-- delete_jobs · contract §8.7 · belay_jobs, belay_steps, belay_events primary keys
-- Delete jobs with their steps and events. The caller must have locked the jobs.
WITH steps AS (
  DELETE FROM belay_steps AS s WHERE s.job_id = ANY(%(ids)s::bigint[])
), events AS (
  DELETE FROM belay_events AS e WHERE e.job_id = ANY(%(ids)s::bigint[])
)
DELETE FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[])
