-- find_first_due · belay_x_jobs_ready_idx
-- Return the earliest ready_at of a priority within a range. The range leaves out all but the newest dead rows.
SELECT j.ready_at FROM belay_jobs AS j, generate_series(1, (SELECT 1))
 WHERE j.state = 'ready' AND j.queue = (SELECT %(queue)s::text) AND j.priority = (SELECT %(priority)s::int)
   AND j.ready_at >= (SELECT %(first_ready_at)s::timestamptz) AND j.ready_at <= (SELECT %(now)s::timestamptz)
 ORDER BY j.ready_at NULLS FIRST, j.id LIMIT 1
