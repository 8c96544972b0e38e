-- find_claimed · contract §6 · belay_jobs_lease_idx
-- Match only leases that have not been renewed, since a renewal changes lease_until.
SELECT j.id, j.attempt, j.leased_by, j.workflow_id, j.parent_id
  FROM belay_jobs AS j
 WHERE j.state = 'running' AND j.lease_until = ANY (%(untils)s::timestamptz[])
   AND j.leased_by = ANY (%(names)s::text[])
 ORDER BY j.id
