-- lock_scope · contract §8.1
-- Like lock_advisory, but for one signal scope. It must run as a separate statement before put_signal.
SELECT count(pg_advisory_xact_lock(hashtext(%(lock)s::text)::bigint))
