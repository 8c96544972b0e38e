-- rename_step · belay_steps primary key
-- Rename one step of each job to a prefix and the step's number. The caller must have locked the jobs.
UPDATE belay_steps AS s SET name = %(prefix)s::text || s.seq
 WHERE s.job_id = ANY(%(ids)s::bigint[]) AND s.name = %(name)s::text
