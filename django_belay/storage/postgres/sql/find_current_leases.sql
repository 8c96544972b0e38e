-- find_current_leases · contract §7 · belay_jobs primary key
-- Return the jobs that are still running under the given leases, even if their rows are locked.
-- The || avoids the index of running jobs, which fills up with dead entries.
SELECT j.id
  FROM unnest(%(ids)s::bigint[], %(attempts)s::int[], %(leases)s::text[]) AS a(id, attempt, leased_by)
  JOIN belay_jobs AS j
    ON j.id = a.id AND j.attempt = a.attempt AND j.leased_by = a.leased_by
 WHERE j.state || '' = 'running'
