-- find_needing_cleanup · belay_jobs_prune_idx, belay_steps primary key
-- unprepared
SELECT {job} FROM (VALUES ('cancelled'), ('failed')) AS wanted(state), LATERAL (
  SELECT {job} FROM belay_jobs AS j
   WHERE j.state = wanted.state
     AND j.finished_at IS NOT NULL
     AND j.finished_at >= %(since)s::timestamptz
     AND j.started_at IS NOT NULL
     AND {needs_cleanup}
   ORDER BY j.finished_at LIMIT %(limit)s::int) AS j
 ORDER BY j.finished_at
 LIMIT %(limit)s::int
