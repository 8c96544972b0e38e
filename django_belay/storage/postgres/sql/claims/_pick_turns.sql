-- Lock the first "take" jobs of "allowed" in the order of their turns. Jobs beyond the horizon qualify, unless a
-- job with a higher priority could lie in between. Pick nothing if other workers have used up a shared search.
turn AS MATERIALIZED (
  SELECT c.tid, c.id, c.priority, c.position, c.hash,
         row_number() OVER (ORDER BY c.priority, c.load, c.hash <= c.cursor, c.hash) AS number
    FROM (SELECT c.*, hashtextextended(c.key, 0) AS hash,
                 c.rank + COALESCE(((SELECT keys FROM busy) ->> c.key)::bigint, 0) AS load,
                 (SELECT %(cursors)s::bigint[])[array_position((SELECT %(priorities)s::int[]), c.priority)] AS cursor
            FROM allowed AS c) AS c
   WHERE c.load <= %(per_key)s::bigint
     AND c.priority <= COALESCE((SELECT h.priority FROM candidate AS h WHERE h.position = (TABLE horizon)), c.priority)
),
picked AS MATERIALIZED (
  SELECT r.id
    FROM wanted AS w
   CROSS JOIN LATERAL (
     SELECT r.id FROM (SELECT t.* FROM turn AS t ORDER BY t.number) AS r, LATERAL ({lock_due}) AS l LIMIT w.take) AS r
   WHERE (SELECT count(*) FROM found) >= LEAST(w.take, %(found_width)s::bigint)
)
