-- find_wait_records · belay_steps and belay_jobs primary keys
SELECT s.job_id, s.name, s.value, (SELECT w.meta ->> '$schema' FROM belay_jobs AS w WHERE w.id = s.job_id)
  FROM belay_steps AS s
 WHERE s.job_id = ANY(%(ids)s::bigint[]) AND starts_with(s.name, '$await:') AND right(s.name, 6) = ':until'
