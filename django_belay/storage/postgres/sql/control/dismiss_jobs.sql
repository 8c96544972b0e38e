-- dismiss_jobs · belay_jobs primary key
-- Mark the last error of the jobs that can_dismiss() in records/cleanup.py accepts.
WITH job AS (
  SELECT j.id, j.state, j.state = 'failed' OR j.state = 'cancelled' AND (
           starts_with(j.kind, '$cleanup:') OR j.errors -> -1 @> '{"reason": "deadline", "automatic": true}'
         ) IS TRUE AS can_dismiss
    FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[]) ORDER BY j.id FOR NO KEY UPDATE
), changed AS (
  UPDATE belay_jobs AS j
     SET errors = {dismissed_errors}
    FROM job
   WHERE j.id = job.id AND job.can_dismiss
)
SELECT job.id, job.state, job.can_dismiss FROM job
