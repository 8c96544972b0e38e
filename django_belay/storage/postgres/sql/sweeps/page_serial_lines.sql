-- page_serial_lines · belay_x_jobs_line_idx
-- Return the keys of the next serial lines. See sweeps.py.
-- The recursion reads one job per line, however many are queued.
WITH RECURSIVE lines (key, number) AS (
  SELECT (SELECT %(key)s::text) COLLATE "C", 0
  UNION ALL
  SELECT head.key, lines.number + 1
    FROM lines, LATERAL (SELECT lines.key || ' ') AS k (key), LATERAL ({first_in_line}) AS head
   WHERE lines.number < (SELECT %(limit)s::int)
)
SELECT lines.key FROM lines WHERE lines.number > 0 ORDER BY lines.number
