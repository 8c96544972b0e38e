-- lock_step_line · taken first
SELECT pg_advisory_xact_lock(hashtextextended(%(resource_lock)s::text, 0))
 WHERE {set_timeouts}
