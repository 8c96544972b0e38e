-- find_signalled · contract §8.4 · belay_x_jobs_await_name_idx, belay_signals primary key
-- Return a page of jobs that are waiting although their signal exists in one of their scopes, and of jobs that
-- wait for several signals but have lost the list. The columns are those of read_rows.
SELECT w.id, w.state, w.attempt, w.max_attempts, w.leased_by, w.lease_until, w.ready_at,
       w.cancel_requested, w.queue, w.workflow_id, w.wf_name, cardinality(w.wf_deps) > 0, w.parent_id,
       w.await_scope, w.await_name, w.unique_key, w.unique_mode, w.priority, w.meta ->> '$serial'
  FROM belay_jobs AS w
 WHERE w.state = 'awaiting'
   AND (w.await_name, w.id) > (%(after)s::text, %(after_id)s::bigint)
   AND CASE WHEN w.await_name = '$any' THEN
         {wait_list} IS NULL OR EXISTS (
           SELECT 1 FROM jsonb_each({wait_list}) AS n(name, entries), jsonb_array_elements(n.entries) AS e
            WHERE (SELECT s.inserted_at > (e ->> 1)::timestamptz OR e ->> 1 IS NULL
                     FROM belay_signals AS s WHERE s.scope = e ->> 0 AND s.name = n.name))
       ELSE
         EXISTS (SELECT 1 FROM belay_signals AS s WHERE s.scope = w.await_scope AND s.name = w.await_name)
         OR EXISTS (SELECT 1 FROM belay_signals AS s WHERE s.scope = 'job:' || w.id AND s.name = w.await_name)
         OR EXISTS (SELECT 1 FROM belay_signals AS s
                     WHERE s.scope = 'wf:' || w.workflow_id AND s.name = w.await_name)
       END
 ORDER BY w.await_name, w.id
 LIMIT %(limit)s::int
