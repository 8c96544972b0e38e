-- find_with_steps · belay_steps primary key
SELECT s.job_id, s.name FROM belay_steps AS s
 WHERE s.job_id = ANY(%(ids)s::bigint[]) AND s.name = ANY(%(names)s::text[])
