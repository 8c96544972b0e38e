-- lock_quotas · no table
-- Take the lock of each quota of a step's limit. The names are sorted, which prevents deadlocks.
SELECT pg_advisory_xact_lock(hashtextextended(name, 0)) FROM unnest(%(resource_locks)s::text[]) AS name
