-- find_leaseless · contract §4, §6 · belay_jobs_lease_idx
-- Like find_expired, but for running jobs without a lease, which only manual edits create. Unless they are
-- reclaimed, their parents and workflows wait forever.
SELECT j.id, j.kind, j.attempt, j.max_attempts, j.leased_by, j.workflow_id, j.parent_id, j.lease_until
  FROM belay_jobs AS j
 WHERE j.state = 'running' AND j.lease_until IS NULL
   AND j.id > %(after_id)s::bigint
 ORDER BY j.id
 LIMIT %(limit)s::int
   FOR NO KEY UPDATE SKIP LOCKED
