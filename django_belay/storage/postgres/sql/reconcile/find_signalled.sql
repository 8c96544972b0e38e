-- find_signalled · contract §8.4 · belay_jobs and belay_signals primary keys
-- Return those of the jobs that are waiting although their signal exists in one of their scopes, or that wait for
-- several signals but have lost the list. The columns are those of read_rows.
-- The || avoids the indexes of waiting jobs. Scalar subqueries are used because a join might scan all signals.
SELECT w.id, w.state, w.attempt, w.max_attempts, w.leased_by, w.lease_until, w.ready_at,
       w.cancel_requested, w.queue, w.workflow_id, w.wf_name, cardinality(w.wf_deps) > 0, w.parent_id,
       w.await_scope, w.await_name, w.unique_key, w.unique_mode, w.priority, w.meta ->> '$serial'
  FROM belay_jobs AS w
 WHERE w.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND w.state || '' = 'awaiting'
   AND CASE WHEN w.await_name = '$any' THEN (
         SELECT list.payload IS NULL OR EXISTS (
                  SELECT 1 FROM jsonb_each(list.payload) AS n(name, entries), jsonb_array_elements(n.entries) AS e,
                                unnest(ARRAY[e ->> 0, {tenant_prefix} || (e ->> 0)]) AS r(scope)
                   WHERE (SELECT s.inserted_at > (e ->> 1)::timestamptz OR e ->> 1 IS NULL
                            FROM belay_signals AS s WHERE s.scope = r.scope AND s.name = n.name))
           FROM (SELECT {wait_list} AS payload OFFSET 0) AS list)
       ELSE (
         SELECT true FROM belay_signals AS s
          WHERE s.scope = ANY(ARRAY[w.await_scope, {tenant_prefix} || w.await_scope, 'job:' || w.id, 'wf:' || w.workflow_id])
            AND s.name = w.await_name
          LIMIT 1)
       END
 ORDER BY w.id
