-- find_descendants · contract §8.6 · belay_jobs_parent_idx
-- Return unfinished descendants, including those below finished jobs. UNION guards against cycles.
WITH RECURSIVE tree AS (
  SELECT j.id FROM belay_jobs AS j WHERE j.parent_id = ANY(%(ids)s::bigint[])
  UNION
  SELECT j.id FROM tree JOIN belay_jobs AS j ON j.parent_id = tree.id
)
SELECT j.id FROM tree JOIN belay_jobs AS j ON j.id = tree.id
 WHERE j.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
   AND j.id <> ALL(%(ids)s::bigint[])
 ORDER BY j.id
