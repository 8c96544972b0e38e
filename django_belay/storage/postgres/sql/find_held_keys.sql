-- find_held_keys · contract §5.2 · belay_x_jobs_key_idx
SELECT k.key FROM unnest(%(keys)s::text[]) AS k (key)
 CROSS JOIN LATERAL (
  SELECT FROM belay_jobs AS j
   WHERE j.unique_key = k.key
     AND (j.unique_mode IN ('window', 'always') OR j.state NOT IN ('succeeded', 'failed', 'cancelled'))
   ORDER BY j.id DESC LIMIT 1) AS holder
