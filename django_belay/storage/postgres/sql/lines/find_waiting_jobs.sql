-- find_waiting_jobs · belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- For each debounce key, return the job that takes its calls: the next job, the current job if it has not
-- started, or the first call. Without any of these, return the current job, or NULL if there is none.
SELECT k.next_key, w.id, w.state
  FROM unnest((SELECT %(current_keys)s::text[]), (SELECT %(next_keys)s::text[])) AS k (current_key, next_key)
  LEFT JOIN LATERAL (
   SELECT c.id, c.state FROM (
     (SELECT j.id, j.state,
             CASE WHEN j.unique_key = k.next_key THEN 1 WHEN {takes_calls} THEN 2 ELSE 4 END AS rank
        FROM belay_jobs AS j
       WHERE j.unique_key IN (k.current_key, k.next_key) AND j.unique_mode = 'incomplete'
         AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused'))
     UNION ALL
     (SELECT c.id, c.state, 3 FROM ({held_calls} LIMIT 1) AS c)) AS c
    ORDER BY c.rank LIMIT 1) AS w ON true
