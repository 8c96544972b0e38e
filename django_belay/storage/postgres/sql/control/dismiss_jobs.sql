-- dismiss_jobs · belay_jobs primary key
-- Mark the last error of the failed jobs.
WITH job AS (
  SELECT j.id, j.state FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[]) ORDER BY j.id FOR NO KEY UPDATE
), changed AS (
  UPDATE belay_jobs AS j
     SET errors = {dismissed_errors}
    FROM job
   WHERE j.id = job.id AND job.state = 'failed'
)
SELECT job.id, job.state FROM job
