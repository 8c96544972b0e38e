-- lock_scope · contract §8.1
-- Like lock_advisory, but for one signal scope. It must run as a separate statement before put_signal.
-- The shared lock, taken second, waits for a job that is parking on too many scopes to lock each of them.
SELECT count(pg_advisory_xact_lock_shared(hashtext('belay_x_all_scopes')::bigint))
  FROM (SELECT pg_advisory_xact_lock(hashtext(%(lock)s::text)::bigint) OFFSET 0) AS scope
