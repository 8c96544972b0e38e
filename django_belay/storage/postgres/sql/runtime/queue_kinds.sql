-- queue_kinds · belay_x_jobs_list_idx, belay_jobs_lease_idx
-- A loose index scan reads one entry per combination of state, queue and kind, and stops after 1,000.
WITH RECURSIVE walk (state, queue, kind) AS (
  SELECT '' COLLATE "C", '' COLLATE "C", '' COLLATE "C"
  UNION ALL
  SELECT n.* FROM walk AS w, LATERAL (
    SELECT j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C" FROM belay_jobs AS j
     WHERE j.state <> 'running'
       AND (j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C") > (w.state, w.queue, w.kind)
     ORDER BY 1, 2, 3 LIMIT 1
  ) AS n
)
(SELECT w.queue, w.kind FROM walk AS w WHERE w.state <> '' LIMIT 1000)
UNION
(SELECT j.queue, j.kind FROM belay_jobs AS j WHERE j.state = 'running' ORDER BY j.lease_until LIMIT 1000)
