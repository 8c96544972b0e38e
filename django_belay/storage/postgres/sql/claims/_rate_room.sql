-- The number of jobs of partition key k.key that the rate limit has room for. It may be negative.
-- A limit that is not strict has no slices.
(SELECT ((SELECT units FROM share) - COALESCE(sum(GREATEST(s.count, 0)), 0)) / GREATEST(%(estimate)s::bigint, 1)
   FROM (SELECT s.count FROM belay_rate AS s, generate_series(1, (SELECT 1))
          WHERE s.bucket = (SELECT {slice_bucket})
            AND s.window_start BETWEEN (SELECT %(first_slice)s::bigint) AND (SELECT %(last_slice)s::bigint)
          ORDER BY s.window_start LIMIT (SELECT NULL::int)) AS s)
