-- flag_cancel · contract §8.6 · belay_jobs primary key
-- Request cancellation of running jobs. The caller must have locked the rows.
-- The || avoids the index of running jobs, which fills up with dead entries.
UPDATE belay_jobs AS j SET cancel_requested = true
 WHERE j.id = ANY(%(ids)s::bigint[]) AND j.state || '' = 'running'
