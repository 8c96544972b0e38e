-- Like _admit.sql, for a strict or per-key rate limit. A limit per key only applies here if no key can have room.
{running},
{share},
wanted AS MATERIALIZED (
  SELECT %(queue)s::text AS queue,
         GREATEST(0, LEAST(
           %(take)s::bigint,
           CASE WHEN (SELECT %(global_limit)s::bigint) IS NOT NULL
                THEN (SELECT %(global_limit)s::bigint) - (SELECT count(*) FROM running) END,
           CASE WHEN NOT %(is_per_key)s::boolean THEN {rate_room}
                WHEN (SELECT units FROM share) < GREATEST(%(estimate)s::bigint, 1) THEN 0 END)) AS take
    FROM (SELECT '' AS key) AS k
)
