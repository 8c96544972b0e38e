-- has_incomplete_child · contract §8.4 · belay_x_jobs_open_children_idx
SELECT EXISTS (
  SELECT FROM belay_jobs AS j
   WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
     AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused'))
