-- load_taken_workflows · belay_jobs_workflow_idx
SELECT DISTINCT j.workflow_id FROM belay_jobs AS j WHERE j.workflow_id = ANY(%(ids)s::text[])
