-- The allowance of a rate limit, less what the contract's windows have used (§6). A strict limit has a mirror, and
-- counts only what was used without slices (records.slices). The rest is what a key's slices may hold.
-- The null LIMIT and the series make the planner use the index, whatever the statistics.
share AS MATERIALIZED (
  SELECT %(allowed)s::bigint - GREATEST(sum(CASE
           WHEN (SELECT %(mirror)s::text) IS NOT NULL THEN GREATEST(r.count::bigint - COALESCE((
             SELECT m.count FROM belay_rate AS m, generate_series(1, (SELECT 1))
              WHERE m.bucket = (SELECT %(mirror)s::text)
                AND m.window_start BETWEEN r.mirror_start AND r.mirror_start
              ORDER BY m.window_start LIMIT 1), 0), 0)
           WHEN r.window_start = %(last_window)s::bigint THEN r.count
           WHEN r.window_start = %(first_window)s::bigint THEN floor(r.count * %(overlap)s::float8 + 0.5)::bigint
         END), 0)::bigint AS units
    FROM (SELECT r.count, r.window_start, r.window_start * 1000 + %(mirror_offset)s::bigint AS mirror_start
            FROM belay_rate AS r, generate_series(1, (SELECT 1))
           WHERE r.bucket = (SELECT %(bucket)s::text)
             AND r.window_start BETWEEN (SELECT %(first_window)s::bigint) AND (SELECT %(last_window)s::bigint)
           ORDER BY r.window_start LIMIT (SELECT NULL::int)) AS r
)
