-- find_current_leases · contract §7 · belay_jobs primary key
-- Return the jobs that are still running under the given leases, even if their rows are locked.
-- OFFSET 0 avoids the index of running jobs, which fills up with dead entries.
SELECT j.id
  FROM json_to_recordset(%(changes)s::json) AS a(id bigint, attempt int, leased_by text),
       LATERAL (SELECT j.id, j.state, j.attempt, j.leased_by FROM belay_jobs AS j WHERE j.id = a.id OFFSET 0) AS j
 WHERE j.attempt = a.attempt AND j.leased_by = a.leased_by AND j.state = 'running'
