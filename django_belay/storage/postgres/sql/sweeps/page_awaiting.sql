-- page_awaiting · belay_x_jobs_await_name_idx
-- Return the next awaiting jobs. See sweeps.py.
SELECT w.await_name, w.id
  FROM belay_jobs AS w, generate_series(1, (SELECT 1))
 WHERE w.state = 'awaiting' AND (w.await_name, w.id) > ((SELECT %(name)s::text), (SELECT %(id)s::bigint))
 ORDER BY w.await_name, w.id
 LIMIT (SELECT %(limit)s::int)
