-- find_stalled_lines · belay_x_jobs_line_idx, belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- Return the lines that can advance, and the debounced ones that have a call to merge. See records.lines.
-- A loose index scan reads one entry per serial line. Debounce keys end in hexadecimal digits, so they sort before
-- "z" in any collation. The LIMITs lower the estimated cost, which could otherwise trigger JIT.
WITH RECURSIVE heads (key, rank) AS (
  SELECT '' COLLATE "C", 0
  UNION ALL
  SELECT head.key, head.rank
    FROM heads, LATERAL (SELECT heads.key || ' ') AS k (key), LATERAL ({first_in_line}) AS head
)
SELECT '$serial:' || head.key
  FROM (SELECT heads.key, heads.rank FROM heads WHERE heads.rank > 0 LIMIT (SELECT NULL::int)) AS head
 WHERE {awaits_cleanup} IS NULL
UNION ALL
SELECT n.unique_key
  FROM (SELECT j.unique_key, j.unique_mode FROM belay_jobs AS j, generate_series(1, (SELECT 1))
         WHERE j.unique_key > '$debounce-next:' AND j.unique_key < '$debounce-next:z' AND j.state || '' = 'held'
         ORDER BY j.unique_key LIMIT (SELECT NULL::int)) AS n
 WHERE starts_with(n.unique_key, '$debounce-next:')
   AND (n.unique_mode IS NULL
        OR (SELECT j.id FROM belay_jobs AS j
             WHERE j.unique_key = '$debounce:' || split_part(n.unique_key, ':', 2) AND j.unique_mode = 'incomplete'
               AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') LIMIT 1) IS NULL)
