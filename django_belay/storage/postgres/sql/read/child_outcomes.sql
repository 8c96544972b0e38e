-- child_outcomes · contract §8.4 · belay_jobs primary key, belay_x_jobs_key_idx
-- A child's outcome is that of its last link. Errors from earlier attempts are omitted if it succeeded.
-- LIMIT keeps the planner from scanning every child job when its statistics say that there are none.
SELECT c.id, j.kind, j.state, j.attempt, j.max_attempts, j.result,
       CASE WHEN j.state = 'succeeded' THEN '[]'::jsonb ELSE j.errors END
  FROM (SELECT DISTINCT asked.id FROM unnest((SELECT %(ids)s::bigint[])) AS asked(id)) AS c
 CROSS JOIN LATERAL (SELECT CASE WHEN {has_continued}
                                 THEN (SELECT k.id FROM belay_jobs AS k WHERE k.unique_key = {address}
                                        ORDER BY k.id DESC LIMIT 1)
                                 ELSE j.id END AS id
                       FROM belay_jobs AS j WHERE j.id = c.id LIMIT 1) AS last
 CROSS JOIN LATERAL (SELECT j.kind, j.state, j.attempt, j.max_attempts, j.result, j.errors, j.parent_id
                       FROM belay_jobs AS j WHERE j.id = last.id LIMIT 1) AS j
 WHERE j.parent_id = %(job_id)s::bigint AND NOT {has_continued} AND {same_job}
