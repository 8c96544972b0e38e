-- Lock the first "take" due jobs of each queue in "wanted" (§6).
picked AS MATERIALIZED (
  SELECT c.id
    FROM wanted AS w
   CROSS JOIN LATERAL (
     (SELECT r.id, r.priority, r.ready_at FROM ({due_ready}) AS r, LATERAL ({lock_due}) AS l LIMIT w.take)
     UNION ALL
     (SELECT r.id, r.priority, r.ready_at FROM ({due_awaiting}) AS r, LATERAL ({lock_due}) AS l LIMIT w.take)
     ORDER BY priority, ready_at NULLS FIRST, id
     LIMIT w.take) AS c
)
