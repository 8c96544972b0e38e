-- _same_jobs · belay_jobs primary key
-- The batch version of _same_job, for the job_id and pinned_at of each row "r".
(r.pinned_at IS NULL OR r.pinned_at = (SELECT pinned.inserted_at FROM belay_jobs AS pinned WHERE pinned.id = r.job_id))
