-- "wanted" is the number of jobs that the limits admit, by the arithmetic of contract.admission (§6). A limit
-- that is not set is null, which LEAST ignores. The caller holds the queue's lock.
{running},
spent AS (
  SELECT COALESCE(sum(CASE WHEN r.window_start = %(window)s::bigint THEN r.count
                           ELSE floor(r.count * %(overlap)s::float8 + 0.5) END), 0)::bigint AS units
    FROM belay_rate AS r
   WHERE r.bucket = (SELECT %(bucket)s::text)
     AND r.window_start IN ((SELECT %(window)s::bigint), (SELECT %(previous)s::bigint))
),
wanted AS MATERIALIZED (
  SELECT %(queue)s::text AS queue,
         GREATEST(0, LEAST(
           %(take)s::bigint,
           CASE WHEN (SELECT %(global_limit)s::bigint) IS NOT NULL
                THEN (SELECT %(global_limit)s::bigint) - (SELECT count(*) FROM running) END,
           (%(allowed)s::bigint - GREATEST(spent.units, 0)) / GREATEST(%(estimate)s::bigint, 1))) AS take
    FROM spent
)
