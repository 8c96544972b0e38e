-- child_outcomes · contract §8.4 · belay_jobs primary key
-- Errors from earlier attempts are omitted for children that succeeded.
-- LIMIT keeps the planner from scanning every child job when its statistics say that there are none.
SELECT j.id, j.kind, j.state, j.attempt, j.max_attempts, j.result,
       CASE WHEN j.state = 'succeeded' THEN '[]'::jsonb ELSE j.errors END
  FROM (SELECT DISTINCT asked.id FROM unnest((SELECT %(ids)s::bigint[])) AS asked(id)) AS c
 CROSS JOIN LATERAL (SELECT j.id, j.kind, j.state, j.attempt, j.max_attempts, j.result, j.errors, j.parent_id
                       FROM belay_jobs AS j WHERE j.id = c.id LIMIT 1) AS j
 WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
