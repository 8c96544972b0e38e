-- read_counters · belay_rate primary key
SELECT r.window_start, r.count FROM belay_rate AS r, generate_series(1, (SELECT 1))
 WHERE r.bucket = (SELECT %(bucket)s::text)
   AND r.window_start BETWEEN (SELECT %(first)s::bigint) AND (SELECT %(last)s::bigint)
 ORDER BY r.window_start LIMIT (SELECT NULL::int)
