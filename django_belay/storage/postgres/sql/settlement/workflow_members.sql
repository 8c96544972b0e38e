-- workflow_members · contract §8.3 · belay_jobs_workflow_idx
-- Dependencies are returned only for members that are held, or that a retry is about to hold again.
SELECT j.workflow_id, j.id, j.wf_name, j.state,
       CASE WHEN j.state = 'held' OR j.id = ANY(%(reheld)s::bigint[]) THEN j.wf_deps ELSE '{}' END,
       CASE WHEN j.state = 'held' OR j.id = ANY(%(reheld)s::bigint[]) THEN j.wf_ignore ELSE '{}' END,
       j.parent_id
  FROM belay_jobs AS j
 WHERE j.workflow_id = ANY(%(workflow_ids)s::text[])
 ORDER BY j.id
