-- list_used_queues · belay_x_jobs_list_idx, belay_jobs_lease_idx
-- A loose index scan reads one entry per combination of state and queue.
WITH RECURSIVE walk (state, queue) AS (
  SELECT '' COLLATE "C", '' COLLATE "C"
  UNION ALL
  SELECT n.* FROM walk AS w, LATERAL (
    SELECT j.state COLLATE "C", j.queue COLLATE "C" FROM belay_jobs AS j
     WHERE j.state <> 'running' AND (j.state COLLATE "C", j.queue COLLATE "C") > (w.state, w.queue)
     ORDER BY 1, 2 LIMIT 1
  ) AS n
)
SELECT w.queue FROM walk AS w WHERE w.state IN ('ready', 'awaiting', 'held', 'paused', 'failed')
UNION
SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'running'
