-- delete_jobs · contract §8.7 · belay_jobs, belay_steps, belay_events, belay_signals primary keys
-- Delete jobs with their steps, their events and the named signals in their scopes. The caller must have locked the jobs.
-- The planner cannot see the size of the array of scopes, so it does not scan the signals for a large batch.
-- The keys that outlive their jobs are stored in the same statement, so that an insert sees one or the other. See
-- records/kept_keys.py.
WITH steps AS (
  DELETE FROM belay_steps AS s WHERE s.job_id = ANY(%(ids)s::bigint[])
  RETURNING s.job_id, starts_with(s.name, '$sharing:fork:') AS is_fork
), events AS (
  DELETE FROM belay_events AS e WHERE e.job_id = ANY(%(ids)s::bigint[])
), signals AS (
  DELETE FROM belay_signals AS s
   WHERE s.scope = ANY(ARRAY(SELECT 'job:' || unnest(%(ids)s::bigint[]))) AND s.name = ANY(%(signals)s::text[])
), jobs AS (
  DELETE FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[])
  RETURNING j.id, j.kind, j.state, j.unique_key, j.unique_mode
)
INSERT INTO belay_signals (scope, name, payload)
SELECT '$kept_key', CASE WHEN starts_with(j.unique_key, '$erased:') THEN split_part(j.unique_key, ':', 2)
                         ELSE left(encode(sha256(convert_to(j.unique_key, 'UTF8')), 'hex'), 32) END,
       jsonb_build_object('id', j.id, 'kind', j.kind, 'state', j.state)
  FROM jobs AS j
 WHERE j.unique_mode = 'always' AND (j.state = 'succeeded' OR j.id IN (SELECT s.job_id FROM steps AS s WHERE s.is_fork))
   AND NOT j.unique_key ^@ ANY('{$spawn:,$enqueue:,$cleanup:,$on_failure:,celery:,celery-beat:}')
ON CONFLICT DO NOTHING
