-- find_job_data · belay_steps, belay_signals primary keys
-- Return the steps and signals of a job that may hold the outcome of a child job. See records/copied_errors.py.
-- CASE keeps the values of the other steps, which may be long, from being read.
SELECT 'step', s.name, s.value, NULL::jsonb FROM belay_steps AS s
 WHERE s.job_id = %(job_id)s::bigint
   AND CASE WHEN s.name ^@ ANY(%(outcomes)s::text[]) THEN EXISTS (
              SELECT FROM unnest(%(clues)s::text[]) AS c (clue) WHERE position(convert_to(c.clue, 'UTF8') IN s.value) > 0)
            ELSE s.name ^@ ANY(%(exceptions)s::text[]) END
UNION ALL
SELECT 'signal', s.name, NULL, s.payload FROM belay_signals AS s
 WHERE s.scope = 'job:' || %(job_id)s::bigint AND s.name = ANY(%(signals)s::text[])
