-- The first size.n due jobs of the queue q for each of p.priorities, and as many of its expired waits.
SELECT ready.* FROM unnest(p.priorities) AS w (priority), LATERAL (
  SELECT j.ready_at, {waiting_since} AS since FROM belay_jobs AS j
   WHERE j.state = 'ready' AND j.queue = q.queue AND j.priority = w.priority AND j.ready_at <= %(now)s::timestamptz
   ORDER BY j.ready_at LIMIT size.n) AS ready
UNION ALL
(SELECT j.ready_at, {waiting_since} FROM belay_jobs AS j
  WHERE j.state = 'awaiting' AND j.queue = q.queue AND j.ready_at <= %(now)s::timestamptz
  ORDER BY j.ready_at LIMIT size.n)
