-- Lock the first "take" candidates whose keys have room. "busy" maps each key to the places it has used.
picked AS MATERIALIZED (
  SELECT r.id, r.position
    FROM wanted AS w
   CROSS JOIN LATERAL (
     SELECT r.id, r.position
       FROM (SELECT c.* FROM candidate AS c
              WHERE c.rank <= %(per_key)s::bigint - COALESCE(((SELECT keys FROM busy) ->> c.key)::bigint, 0)
                AND c.position <= COALESCE((SELECT position FROM horizon), c.position)
              ORDER BY c.position) AS r,
            LATERAL ({lock_due}) AS l
      LIMIT w.take) AS r
)
