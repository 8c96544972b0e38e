-- find_waiting_jobs · belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- For each debounce key, return the job that takes its calls: the next job, the current job if it has not
-- started, or the first call. Without any of these, return the current job, or NULL if there is none.
SELECT k.next_key, w.id, w.state
  FROM unnest((SELECT %(current_keys)s::text[]), (SELECT %(next_keys)s::text[])) AS k (current_key, next_key)
  LEFT JOIN LATERAL (
   SELECT j.id, j.state FROM (SELECT k.next_key) AS u (key), LATERAL ({key_holder}) AS j
   UNION ALL
   SELECT j.id, j.state FROM (SELECT k.current_key) AS u (key), LATERAL ({key_holder}) AS j WHERE {takes_calls}
   UNION ALL
   SELECT c.id, c.state FROM ({held_calls} LIMIT 1) AS c
   UNION ALL
   SELECT j.id, j.state FROM (SELECT k.current_key) AS u (key), LATERAL ({key_holder}) AS j
   LIMIT 1) AS w ON true
