-- The queue's due "awaiting" jobs, from the floor if there is one. Only for unprepared statements, whose planner
-- knows whether there is. The floor's own priority is read apart, so that its scan ends at the present.
(SELECT j.ctid AS tid, j.priority, j.ready_at, j.id, {key} AS key FROM belay_jobs AS j, generate_series(1, (SELECT 1))
  WHERE j.state = 'awaiting' AND j.queue = %(queue)s::text AND j.ready_at <= %(now)s::timestamptz
    AND (%(floor_priority)s::int IS NULL OR j.priority > %(floor_priority)s::int)
  ORDER BY CASE WHEN %(floor_priority)s::int IS NOT NULL THEN j.priority END, j.ready_at LIMIT (SELECT NULL::int))
UNION ALL
(SELECT j.ctid, j.priority, j.ready_at, j.id, {key} FROM belay_jobs AS j, generate_series(1, (SELECT 1))
  WHERE j.state = 'awaiting' AND j.queue = %(queue)s::text AND j.priority = %(floor_priority)s::int
    AND j.ready_at BETWEEN %(floor_ready_at)s::timestamptz AND %(now)s::timestamptz
  ORDER BY j.ready_at LIMIT (SELECT NULL::int))
