-- find_expired · contract §6 · belay_jobs_lease_idx
-- Find expired leases, skipping locked rows and leases renewed by extend_locked_leases. This runs in its own
-- transaction, so its row locks are released before the transition takes locks in the required order. The
-- cursor lets the sweeper move past rows that it cannot reclaim.
SELECT j.id, j.kind, j.attempt, j.max_attempts, j.leased_by, j.workflow_id, j.parent_id, j.lease_until
  FROM belay_jobs AS j
 WHERE j.state = 'running' AND j.lease_until <= %(now)s::timestamptz
   AND (j.lease_until, j.id) > (%(after)s::timestamptz, %(after_id)s::bigint)
   AND (SELECT s.inserted_at > %(now)s::timestamptz FROM belay_signals AS s
         WHERE s.scope = '$lease' AND s.name = j.id || ':' || j.leased_by) IS NOT TRUE
 ORDER BY j.lease_until, j.id
 LIMIT %(limit)s::int
   FOR NO KEY UPDATE SKIP LOCKED
