-- read_rows · belay_jobs primary key
-- Read jobs without locking, to choose a transition's locks. lock_rows reads them again under the lock.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
SELECT j.id, j.state, j.attempt, j.max_attempts, j.leased_by, j.lease_until, j.ready_at,
       j.cancel_requested, j.queue, j.workflow_id, j.wf_name, cardinality(j.wf_deps) > 0, j.parent_id,
       j.await_scope, j.await_name, j.unique_key, j.unique_mode, j.priority, j.meta ->> '$serial'
  FROM belay_jobs AS j
 WHERE j.id = ANY ((SELECT %(ids)s::bigint[])::bigint[])
 ORDER BY j.id
