-- The "awaiting" jobs of queue w.queue whose deadline has passed, found in the same way as in _due_ready.
WITH RECURSIVE walk AS (
  SELECT origin.priority, origin.ready_at, origin.id FROM origin
  UNION ALL
  SELECT f.priority, f.ready_at, f.id
    FROM walk LEFT JOIN LATERAL ({next_mark}) AS m ON true
   CROSS JOIN LATERAL (
     (SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
       WHERE j.state = 'awaiting' AND j.queue = w.queue
         AND j.priority > walk.priority AND j.priority < COALESCE(m.priority, 2147483648)
       ORDER BY j.priority, j.ready_at, j.id LIMIT 1)
     UNION ALL
     SELECT m.priority, m.ready_at, m.id WHERE m.id IS NOT NULL
     LIMIT 1) AS f
)
SELECT r.tid, r.id, r.priority, r.ready_at
  FROM walk
 CROSS JOIN LATERAL (
   SELECT j.ctid AS tid, j.id, j.priority, j.ready_at FROM belay_jobs AS j
    WHERE walk.ready_at <= (SELECT %(now)s::timestamptz)
      AND j.state = 'awaiting' AND j.queue = w.queue AND j.priority = walk.priority
      AND j.ready_at <= (SELECT %(now)s::timestamptz) AND (j.ready_at, j.id) >= (walk.ready_at, walk.id)
    ORDER BY j.ready_at, j.id LIMIT (SELECT NULL::int)
 ) AS r
