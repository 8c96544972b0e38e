-- lock_resource · taken after the queue's lock
SELECT pg_advisory_xact_lock(hashtextextended(%(resource_lock)s::text, 0))
