-- What the bookmark needs to move to the position in "reached". See claim_partitioned.sql.
last AS (
  SELECT DISTINCT ON (c.priority) c.priority, c.ready_at, c.id
    FROM candidate AS c WHERE c.position <= COALESCE((SELECT position FROM reached), c.position)
   ORDER BY c.priority, c.position DESC
),
summary AS MATERIALIZED (
  SELECT {entries_read} - origin.entries AS entries, w.take, reached.position IS NOT NULL AS has_more,
         l.priorities, l.ready_ats, l.ids,
         ARRAY (SELECT DISTINCT c.key FROM candidate AS c
                 WHERE c.id <> ALL (ARRAY (SELECT p.id FROM picked AS p))
                   AND (c.position <= COALESCE(reached.position, c.position)
                        OR c.key = ANY ((SELECT %(passed)s::text[])::text[]))) AS passed,
         first.priority AS first_priority, first.ready_at AS first_ready_at, first.id AS first_id
    FROM origin, wanted AS w, reached LEFT JOIN candidate AS first ON first.position = 1,
         (SELECT array_agg(priority) AS priorities, array_agg(ready_at) AS ready_ats, array_agg(id) AS ids
            FROM last) AS l
)
