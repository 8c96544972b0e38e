-- Lock the first "take" jobs of "allowed" whose keys have room, up to the horizon.
-- In a fair queue, lock them in the order of their turns. Jobs beyond the horizon then qualify, unless a
-- job with a higher priority could lie in between. Pick nothing if other workers have used up a shared search.
-- The scan has found all jobs of the priorities before its last, so only that one needs the search. "front" is its
-- first job. Pick nothing if the search's floor is above it, or in another priority.
front AS MATERIALIZED (
  SELECT c.priority, c.ready_at, c.id,
         (TABLE horizon) IS NOT NULL AND floor.id IS NOT NULL
           AND (c.priority = floor.priority AND (c.ready_at, c.id) >= (floor.ready_at, floor.id)) IS NOT TRUE AS is_missed
    FROM (SELECT c.* FROM candidate AS c WHERE c.is_scanned AND (SELECT %(is_fair)s::boolean)
           ORDER BY c.priority DESC, c.position LIMIT 1) AS c,
         (SELECT %(floor_priority)s::int, %(floor_ready_at)s::timestamptz, %(floor_id)s::bigint)
           AS floor (priority, ready_at, id)
),
turn AS MATERIALIZED (
  SELECT c.tid, c.id, c.priority, c.position, c.hash,
         CASE WHEN %(is_fair)s::boolean THEN row_number() OVER (ORDER BY c.priority, c.load, c.hash <= c.cursor, c.hash)
              ELSE c.position END AS number
    FROM (SELECT c.*, hashtextextended(c.key, 0) AS hash,
                 c.rank + COALESCE(((SELECT keys FROM busy) ->> c.key)::bigint, 0) AS load,
                 (SELECT %(cursors)s::bigint[])[array_position((SELECT %(priorities)s::int[]), c.priority)] AS cursor
            FROM allowed AS c) AS c
   WHERE c.load <= %(per_key)s::bigint
     AND (%(is_fair)s::boolean OR c.position <= COALESCE((TABLE horizon), c.position))
     AND c.priority <= COALESCE((SELECT h.priority FROM candidate AS h WHERE h.position = (TABLE horizon)), c.priority)
),
picked AS MATERIALIZED (
  SELECT r.id, r.position
    FROM wanted AS w
   CROSS JOIN LATERAL (
     SELECT r.id, r.position FROM (SELECT t.* FROM turn AS t ORDER BY t.number) AS r, LATERAL ({lock_due}) AS l
      LIMIT w.take) AS r
   WHERE (SELECT count(*) FROM found) >= LEAST(w.take, %(found_width)s::bigint) AND (SELECT is_missed FROM front) IS NOT TRUE
)
