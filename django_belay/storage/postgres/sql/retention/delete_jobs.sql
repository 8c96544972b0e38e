-- delete_jobs · contract §8.7 · belay_jobs, belay_steps, belay_events, belay_signals primary keys
-- Delete jobs with their steps, their events and the named signals in their scopes. The caller must have locked the jobs.
-- The planner cannot see the size of the array of scopes, so it does not scan the signals for a large batch.
WITH steps AS (
  DELETE FROM belay_steps AS s WHERE s.job_id = ANY(%(ids)s::bigint[])
), events AS (
  DELETE FROM belay_events AS e WHERE e.job_id = ANY(%(ids)s::bigint[])
), signals AS (
  DELETE FROM belay_signals AS s
   WHERE s.scope = ANY(ARRAY(SELECT 'job:' || unnest(%(ids)s::bigint[]))) AND s.name = ANY(%(signals)s::text[])
)
DELETE FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[])
