-- find_unmerged_keys · belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- Return the debounce keys that have a call, or a next job without a current one. See records.debounce.
-- The keys end in hexadecimal digits, so they sort before "z" in any collation.
SELECT n.unique_key
  FROM (SELECT j.unique_key, j.unique_mode FROM belay_jobs AS j, generate_series(1, (SELECT 1))
         WHERE j.unique_key > '$debounce-next:' AND j.unique_key < '$debounce-next:z' AND j.state || '' = 'held'
         ORDER BY j.unique_key LIMIT (SELECT NULL::int)) AS n
 WHERE starts_with(n.unique_key, '$debounce-next:')
   AND (n.unique_mode IS NULL
        OR (SELECT j.id FROM belay_jobs AS j
             WHERE j.unique_key = '$debounce:' || split_part(n.unique_key, ':', 2) AND j.unique_mode = 'incomplete'
               AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') LIMIT 1) IS NULL)
