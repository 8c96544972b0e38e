-- find_spawned · contract §8.4 · belay_jobs_unique_window_idx
-- LIMIT keeps the planner from scanning every job with a key when its statistics say that there are none.
SELECT j.id, k.unique_key
  FROM unnest((SELECT %(keys)s::text[])) AS k(unique_key)
 CROSS JOIN LATERAL (SELECT j.id, j.parent_id FROM belay_jobs AS j
                      WHERE j.unique_key = k.unique_key AND j.unique_mode IN ('window', 'always') LIMIT 1) AS j
 WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
