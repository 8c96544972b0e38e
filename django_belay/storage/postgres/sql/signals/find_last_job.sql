-- find_last_job · belay_jobs_unique_incomplete_idx, belay_x_jobs_key_idx
-- The unfinished job comes first because it can be an older job that was retried.
(SELECT {job} FROM belay_jobs AS j
  WHERE j.unique_key = %(address)s::text AND j.unique_mode = 'incomplete'
    AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
    AND COALESCE(to_jsonb(%(first_id)s::bigint) = COALESCE(j.meta -> '$first_job', to_jsonb(j.id)), true))
UNION ALL
(SELECT {job} FROM belay_jobs AS j
  WHERE j.unique_key = %(address)s::text AND j.unique_mode = 'incomplete'
    AND COALESCE(to_jsonb(%(first_id)s::bigint) = COALESCE(j.meta -> '$first_job', to_jsonb(j.id)), true)
  ORDER BY j.id DESC LIMIT 1)
LIMIT 1
