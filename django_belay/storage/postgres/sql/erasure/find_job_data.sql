-- find_job_data · belay_steps, belay_events, belay_signals primary keys
-- Return the steps and events of a job that may mention one of the child IDs, and its signals with the given names.
SELECT 'step', s.name, s.value, NULL::jsonb FROM belay_steps AS s
 WHERE s.job_id = %(job_id)s::bigint
   AND EXISTS (SELECT FROM unnest(%(child_ids)s::bigint[]) AS c (id) WHERE position(convert_to(c.id::text, 'UTF8') IN s.value) > 0)
UNION ALL
SELECT 'event', e.seq::text, NULL, e.payload FROM belay_events AS e
 WHERE e.job_id = %(job_id)s::bigint
   AND EXISTS (SELECT FROM unnest(%(child_ids)s::bigint[]) AS c (id) WHERE position(c.id::text IN e.payload::text) > 0)
UNION ALL
SELECT 'signal', s.name, NULL, s.payload FROM belay_signals AS s
 WHERE s.scope = 'job:' || %(job_id)s::bigint AND s.name = ANY(%(signals)s::text[])
