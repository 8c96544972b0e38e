-- lock_rows · belay_jobs primary key, belay_jobs_await_wake_idx
-- Lock, in ID order, the given jobs and the jobs waiting for a $children signal that the transition may
-- deliver. The caller holds those scope locks, so no job can park on them concurrently.
-- The || avoids scanning every job that waits for $children.
-- If wait_ms is given, it sets the lock timeout for the rest of the transaction.
-- NO KEY prevents transactions that only reference a job, such as by foreign key, from blocking this lock.
SELECT j.id, j.state, j.attempt, j.max_attempts, j.leased_by, j.lease_until, j.ready_at,
       j.cancel_requested, j.queue, j.workflow_id, j.wf_name, cardinality(j.wf_deps) > 0, j.parent_id,
       j.await_scope, j.await_name, j.unique_key, j.unique_mode
  FROM belay_jobs AS j
 WHERE {set_timeouts}
   AND j.id = ANY(ARRAY(
         SELECT unnest(%(ids)s::bigint[])
         UNION
         SELECT p.id FROM belay_jobs AS p
          WHERE p.id = ANY(%(parents)s::bigint[])
            AND p.state = 'awaiting' AND p.await_name || '' IN ('$children', '$any')
         UNION
         SELECT w.id FROM belay_jobs AS w
          WHERE w.state = 'awaiting' AND w.await_name || '' = '$children'
            AND w.await_scope = ANY(%(scopes)s::text[])))
   AND (j.id = ANY(%(ids)s::bigint[]) OR (j.state = 'awaiting' AND j.await_name IN ('$children', '$any')))
 ORDER BY j.id FOR NO KEY UPDATE
