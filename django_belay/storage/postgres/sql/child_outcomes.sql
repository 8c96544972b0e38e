-- child_outcomes · contract §8.4 · belay_jobs primary key
-- Errors from earlier attempts are omitted for children that succeeded.
SELECT j.id, j.kind, j.state, j.attempt, j.max_attempts, j.result,
       CASE WHEN j.state = 'succeeded' THEN '[]'::jsonb ELSE j.errors END
  FROM (SELECT DISTINCT asked.id FROM unnest(%(ids)s::bigint[]) AS asked(id)) AS c
  JOIN belay_jobs AS j ON j.id = c.id
 WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
