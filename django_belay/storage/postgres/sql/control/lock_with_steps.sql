-- lock_with_steps · belay_jobs and belay_steps primary keys
-- Lock the jobs that have one of these steps. Unlike lock_rows, this keeps put_steps from recording more.
SELECT j.id FROM belay_jobs AS j
 WHERE j.id = ANY(ARRAY(SELECT s.job_id FROM belay_steps AS s
                         WHERE s.job_id = ANY(%(ids)s::bigint[]) AND s.name = ANY(%(names)s::text[])))
 ORDER BY j.id FOR UPDATE
