-- lock_for_free_step · belay_jobs primary key
-- Wait for the lock that put_steps needs for a step without a cost.
SELECT FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint FOR KEY SHARE
