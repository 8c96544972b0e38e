-- lock_scope · contract §8.1
-- Like lock_advisory, but for one signal scope. It must run as a separate statement before put_signal.
-- The shared lock, taken second, waits for a job that is parking on too many scopes to lock each of them.
-- The notification, if any, tells the runs that are waiting in place to look for their signals.
SELECT count(pg_advisory_xact_lock_shared(hashtext('belay_x_all_scopes')::bigint)),
       count(CASE WHEN %(poke)s::text IS NOT NULL THEN pg_notify({channel}, %(poke)s::text) END)
  FROM (SELECT pg_advisory_xact_lock(hashtext(%(lock)s::text)::bigint) OFFSET 0) AS scope
