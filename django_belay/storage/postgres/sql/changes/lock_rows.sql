-- lock_rows · belay_jobs primary key, belay_jobs_await_wake_idx
-- Lock, in ID order, the given jobs and the jobs waiting for a $children signal that the transition may
-- deliver. The caller holds those scope locks, so no job can park on them concurrently.
-- If the statistics show no waiting jobs, a full scan of another index of waiting jobs looks cheapest. The inner
-- ORDER BY prevents that: ANY keeps it from being dropped, and the one-row series makes a sort look costly.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
-- If wait_ms is given, it sets the lock timeout for the rest of the transaction.
-- NO KEY prevents transactions that only reference a job, such as by foreign key, from blocking this lock.
SELECT j.id, j.state, j.attempt, j.max_attempts, j.leased_by, j.lease_until, j.ready_at,
       j.cancel_requested, j.queue, j.workflow_id, j.wf_name, cardinality(j.wf_deps) > 0, j.parent_id,
       j.await_scope, j.await_name, j.unique_key, j.unique_mode, j.priority, j.meta ->> '$serial'
  FROM belay_jobs AS j
 WHERE {set_timeouts}
   AND j.id = ANY(ARRAY(
         SELECT unnest((SELECT %(ids)s::bigint[] || %(parents)s::bigint[]))
         UNION ALL
         SELECT w.id
           FROM unnest((SELECT %(scopes)s::text[])) AS s(scope),
                LATERAL (SELECT w.id FROM belay_jobs AS w, generate_series(1, (SELECT 1))
                          WHERE w.state = 'awaiting' AND w.await_scope = ANY(ARRAY[s.scope])
                            AND w.await_name || '' = '$children'
                          ORDER BY w.await_scope OFFSET 0) AS w))
   AND (j.id = ANY((SELECT %(ids)s::bigint[])::bigint[])
        OR (j.state || '' = 'awaiting' AND j.await_name || '' IN ('$children', '$any')))
 ORDER BY j.id FOR NO KEY UPDATE
