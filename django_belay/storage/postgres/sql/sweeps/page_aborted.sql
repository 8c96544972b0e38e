-- page_aborted · belay_x_jobs_list_idx
-- Return the next cancelled and failed jobs. No other state sorts between the two. See sweeps.py.
SELECT j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C", j.id
  FROM belay_jobs AS j, generate_series(1, (SELECT 1))
 WHERE j.state <> 'running' AND j.state COLLATE "C" <= 'failed'
   AND (j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C", j.id)
       > ((SELECT %(state)s::text), (SELECT %(queue)s::text), (SELECT %(kind)s::text), (SELECT %(id)s::bigint))
 ORDER BY 1, 2, 3, 4
 LIMIT (SELECT %(limit)s::int)
