-- has_incomplete_spawned · contract §8.4 · belay_x_jobs_open_children_idx, belay_jobs primary key
-- The unique key of a child job's first link is "<stem>:<index>". The stem may itself contain colons.
SELECT EXISTS (
  SELECT FROM belay_jobs AS j
   WHERE j.parent_id = %(job_id)s::bigint AND {same_job}
     AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
     AND substring(CASE WHEN j.unique_mode = 'incomplete'
                        THEN (SELECT f.unique_key FROM belay_jobs AS f WHERE f.id = {first_id})
                        ELSE j.unique_key END FROM '^(.*):[0-9]+$') = ANY(%(stems)s::text[]))
