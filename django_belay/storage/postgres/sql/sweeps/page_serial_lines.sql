-- page_serial_lines · belay_x_jobs_line_idx
-- Return the keys of the next serial lines that have a held job. See sweeps.py.
-- The recursion reads one job per line, however many are queued.
WITH RECURSIVE lines (key, number) AS (
  SELECT (SELECT %(key)s::text) COLLATE "C", 0
  UNION ALL
  SELECT later.key, lines.number + 1 FROM lines, LATERAL (
    SELECT (j.meta ->> '$serial') COLLATE "C" AS key FROM belay_jobs AS j, generate_series(1, (SELECT 1))
     WHERE j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND j.meta ->> '$serial' IS NOT NULL
       AND (j.meta ->> '$serial') COLLATE "C" > lines.key AND {rank_in_line} > 0
     ORDER BY key LIMIT 1) AS later
   WHERE lines.number < (SELECT %(limit)s::int)
)
SELECT lines.key FROM lines WHERE lines.number > 0 ORDER BY lines.number
