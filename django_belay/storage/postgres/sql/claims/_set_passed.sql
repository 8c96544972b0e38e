-- Leave the first due jobs of the keys in "sought" in a setting of the transaction. See find_passed.sql.
-- If the statistics show few jobs, reading and sorting them all looks cheapest. The planner expects 1,000 rows
-- from each one-row series, which makes it scan an index in order instead.
set_config('belay.passed', ARRAY (
  SELECT r.ctid
    FROM sought AS k
   CROSS JOIN LATERAL (
     SELECT j.ctid FROM belay_jobs AS j, generate_series(1, (SELECT 1))
      WHERE j.state = 'ready' AND j.queue = %(queue)s::text
        AND hashtextextended({key}, 0) = hashtextextended(k.key, 0) AND {above_floor}
        AND (j.ready_at IS NULL OR j.ready_at <= %(now)s::timestamptz)
      ORDER BY j.priority, j.ready_at NULLS FIRST, j.id
      LIMIT least(%(per_key)s::bigint, %(take)s::bigint) + 1) AS r
  UNION ALL
  SELECT r.tid FROM ({timed_out}) AS r WHERE (r.key IN (TABLE sought)) IS TRUE
)::text, true)
