-- lock_for_paid_step · belay_jobs primary key
-- Wait for the lock that put_steps needs to charge a job.
SELECT FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint FOR NO KEY UPDATE
