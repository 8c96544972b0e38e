-- "wanted" is the number of jobs that the limits admit, like Limits.get_queue_room() (§6). A limit that is not set is
-- null, which LEAST ignores. A rate limit per key only applies here if no key can have room. The caller holds the lock.
{running},
{share},
wanted AS MATERIALIZED (
  SELECT %(queue)s::text AS queue,
         GREATEST(0, LEAST(
           %(take)s::bigint,
           CASE WHEN (SELECT %(global_limit)s::bigint) IS NOT NULL
                THEN (SELECT %(global_limit)s::bigint) - (SELECT count(*) FROM running) END,
           CASE WHEN (SELECT %(bucket)s::text) IS NULL THEN NULL
                WHEN NOT %(is_per_key)s::boolean THEN {rate_room}
                WHEN (SELECT units FROM share) < GREATEST(%(estimate)s::bigint, 1) THEN 0 END)) AS take
    FROM (SELECT '' AS key) AS k
)
