-- find_turns · belay_x_jobs_part_*
-- unprepared
-- Find the first due jobs of the keys after the cursor, and leave them in a setting of the transaction for
-- claim_partitioned. "head" is a loose index scan around the ring of hashes, with one row per key and priority. It stops
-- when it has found enough keys with due jobs, has taken max_steps steps, or is back at the cursor.
-- Return the hash at which it stopped early, whether it found enough, and the IDs and locations of about "size"
-- jobs per priority in the order of their turns. Return nothing without the index.
-- The series make the planner scan the index in order, as in _set_passed.sql. Given "hash = k.hash", it could
-- filter the whole queue in claim order instead.
WITH RECURSIVE head AS (
  SELECT %(cursor)s::bigint AS hash, 2147483647::bigint AS priority, false AS is_due, 0 AS laps, 0 AS steps, 0 AS found
   WHERE {has_key_index}
  UNION ALL
  SELECT COALESCE(f.hash, -9223372036854775808), COALESCE(f.priority, -2147483649), f.is_due,
         h.laps + (f.hash IS NULL)::int, h.steps + 1,
         h.found + ((f.is_due AND f.priority <= %(priority)s::int) IS TRUE)::int
    FROM head AS h LEFT JOIN LATERAL (
      SELECT hashtextextended({key}, 0) AS hash, j.priority, (j.ready_at > %(now)s::timestamptz) IS NOT TRUE AS is_due
        FROM belay_jobs AS j, generate_series(1, (SELECT 1))
       WHERE j.state = 'ready' AND j.queue = %(queue)s::text AND {in_search}
         AND (hashtextextended({key}, 0), j.priority) > (h.hash, h.priority)
       ORDER BY 1, j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1) AS f ON true
   WHERE h.found < %(max_keys)s::int AND h.steps < %(max_steps)s::int AND (h.laps = 0 OR f.hash <= %(cursor)s::bigint)
),
sought AS (
  (SELECT h.hash, h.priority FROM head AS h WHERE h.is_due ORDER BY h.priority, h.steps LIMIT %(max_keys)s::int)
  UNION
  SELECT unnest(%(known)s::bigint[]), %(priority)s::int
),
job AS (
  SELECT r.*, k.hash
    FROM (SELECT s.*, count(*) OVER (PARTITION BY s.priority) AS keys FROM sought AS s) AS k
   CROSS JOIN LATERAL (
     SELECT r.*, row_number() OVER () AS rank FROM (
       SELECT j.ctid AS tid, j.id, j.priority, j.ready_at FROM belay_jobs AS j, generate_series(1, (SELECT 1))
        WHERE j.state = 'ready' AND j.queue = %(queue)s::text AND {in_search}
          AND (hashtextextended({key}, 0), j.priority) >= (k.hash, k.priority) AND hashtextextended({key}, 0) <= k.hash
        ORDER BY hashtextextended({key}, 0), j.priority, j.ready_at NULLS FIRST, j.id LIMIT %(size)s::bigint) AS r
      LIMIT (%(size)s::bigint - 1) / k.keys + 1) AS r  -- An equal share, rounded up.
   WHERE r.priority = k.priority AND (r.ready_at > %(now)s::timestamptz) IS NOT TRUE
)
SELECT CASE WHEN h.found = %(max_keys)s::int OR h.steps = %(max_steps)s::int THEN h.hash END,
       h.found = %(max_keys)s::int, j.ids, set_config('belay.turns', j.tids::text, true)
  FROM (SELECT * FROM head ORDER BY steps DESC LIMIT 1) AS h,
       (SELECT COALESCE(array_agg(j.id), '{}') AS ids, COALESCE(array_agg(j.tid), '{}') AS tids
          FROM (SELECT * FROM job ORDER BY priority, rank, hash <= %(cursor)s::bigint, hash) AS j) AS j
