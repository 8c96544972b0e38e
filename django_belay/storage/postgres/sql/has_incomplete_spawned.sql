-- has_incomplete_spawned · contract §8.4 · belay_x_jobs_open_children_idx
-- A child job's unique key is "<stem>:<index>". The stem may itself contain colons.
SELECT EXISTS (
  SELECT FROM belay_jobs AS j
   WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
     AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
     AND substring(j.unique_key FROM '^(.*):[0-9]+$') = ANY(%(stems)s::text[]))
