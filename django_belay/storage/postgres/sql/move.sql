-- move · belay_jobs primary key
WITH job AS (
  SELECT j.id, j.state FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint AND {same_job} FOR NO KEY UPDATE
), changed AS (
  UPDATE belay_jobs AS j
     SET queue = COALESCE(%(queue)s::text, j.queue), priority = COALESCE(%(priority)s::int, j.priority)
    FROM job WHERE j.id = job.id AND job.state = ANY(%(states)s::text[])
  RETURNING j.state, j.queue
)
SELECT job.state, changed.state, changed.queue FROM job LEFT JOIN changed ON true
