-- find_pool_users
-- Among the sessions that can belong to the same pooler as this one, return whether any is in a job's
-- transaction, and whether any of the others has been used since this transaction began.
SELECT count(l.pid) > 0, count(*) FILTER (WHERE l.pid IS NULL AND a.state_change > now()) > 0
  FROM pg_stat_activity AS me
  JOIN pg_stat_activity AS a
    ON a.pid <> me.pid AND a.datid = me.datid AND a.usesysid = me.usesysid
   AND a.client_addr IS NOT DISTINCT FROM me.client_addr
  LEFT JOIN pg_locks AS l ON l.pid = a.pid AND l.relation = 'belay_x_nodes'::regclass AND l.mode = 'RowShareLock'
 WHERE me.pid = pg_backend_pid()
