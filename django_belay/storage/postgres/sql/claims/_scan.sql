-- The first "width" due jobs after the marks.
scanned AS MATERIALIZED (
  SELECT c.tid
    FROM wanted AS w
   CROSS JOIN LATERAL (
     (SELECT r.* FROM ({due_ready}) AS r LIMIT (SELECT %(width)s::bigint))
     UNION ALL
     (SELECT r.* FROM ({due_awaiting}) AS r LIMIT (SELECT %(width)s::bigint))
     ORDER BY priority, ready_at NULLS FIRST, id
     LIMIT (SELECT %(width)s::bigint)) AS c
   WHERE w.take > 0
)
