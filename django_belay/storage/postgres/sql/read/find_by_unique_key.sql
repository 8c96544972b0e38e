-- find_by_unique_key · contract §5.2 · belay_x_jobs_key_idx
SELECT {job} FROM belay_jobs AS j
 WHERE j.unique_key = %(key)s::text
   AND (j.unique_mode IN ('window', 'always') OR j.state NOT IN ('succeeded', 'failed', 'cancelled'))
 ORDER BY j.id DESC LIMIT 1
