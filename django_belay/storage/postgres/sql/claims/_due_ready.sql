-- The due "ready" jobs of queue w.queue in claim order (§6). Rows are read only as they are fetched.
-- A loose index scan finds the start of each priority: its mark, or else its first row. Range scans from there
-- read the rows without ready_at, then the due rows. This avoids reading or sorting the backlog and future
-- jobs, and passes dead index entries only once.
-- A null LIMIT limits nothing, but makes the planner scan the index in order instead of sorting.
WITH RECURSIVE walk AS (
  SELECT origin.priority, origin.ready_at, origin.id FROM origin
  UNION ALL
  SELECT f.priority, f.ready_at, f.id
    FROM walk LEFT JOIN LATERAL ({next_mark}) AS m ON true
   CROSS JOIN LATERAL (
     (SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
       WHERE j.state = 'ready' AND j.queue = w.queue
         AND j.priority > walk.priority AND j.priority < COALESCE(m.priority, 2147483648)
       ORDER BY j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1)
     UNION ALL
     SELECT m.priority, m.ready_at, m.id WHERE m.id IS NOT NULL
     LIMIT 1) AS f
)
SELECT r.tid, r.id, r.priority, r.ready_at
  FROM walk
 CROSS JOIN LATERAL (
   (SELECT j.ctid AS tid, j.id, j.priority, j.ready_at FROM belay_jobs AS j
     WHERE walk.ready_at IS NULL
       AND j.state = 'ready' AND j.queue = w.queue AND j.priority = walk.priority
       AND j.ready_at IS NULL AND j.id >= walk.id
     ORDER BY j.ready_at NULLS FIRST, j.id LIMIT (SELECT NULL::int))
   UNION ALL
   (SELECT j.ctid, j.id, j.priority, j.ready_at FROM belay_jobs AS j
     WHERE COALESCE(walk.ready_at, '-infinity') <= (SELECT %(now)s::timestamptz)
       AND j.state = 'ready' AND j.queue = w.queue AND j.priority = walk.priority
       AND j.ready_at <= (SELECT %(now)s::timestamptz)
       AND (j.ready_at, j.id) >= (COALESCE(walk.ready_at, '-infinity'),
                                  CASE WHEN walk.ready_at IS NULL THEN -9223372036854775807 ELSE walk.id END)
     ORDER BY j.ready_at NULLS FIRST, j.id LIMIT (SELECT NULL::int))
 ) AS r
