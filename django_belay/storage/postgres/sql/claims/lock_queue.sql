-- lock_queue · contract §6 · taken first
-- If wait_ms is given, it sets the lock timeout for the rest of the transaction.
SELECT pg_advisory_xact_lock(hashtext(%(queue_lock)s::text))
 WHERE {set_timeouts}
