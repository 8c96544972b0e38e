-- read_waiters · the primary keys of belay_signals and belay_jobs
-- See LineReader in storage.base.waiters. A loose index scan finds the first waiter of each group.
-- The series make the planner use the index, whatever the statistics.
WITH RECURSIVE heads AS (
  SELECT NULL::text AS name, %(after)s::text AS last, 0 AS number
  UNION ALL
  SELECT f.name, rpad(left(f.name, %(width)s::int), length(f.name), '9'), h.number + 1
    FROM heads AS h,
         LATERAL (SELECT s.name FROM belay_signals AS s, generate_series(1, (SELECT 1))
                   WHERE s.scope = (SELECT %(scope)s::text) AND s.name > h.last AND s.name <= (SELECT %(last)s::text)
                   ORDER BY s.name LIMIT 1) AS f
   WHERE h.number < %(groups)s::int
)
SELECT w.name, w.payload, j.state, j.ready_at, j.leased_by, COALESCE(j.queue, ''), COALESCE(j.priority, 0)
  FROM heads AS h
 CROSS JOIN LATERAL (SELECT s.name, s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
                      WHERE s.scope = (SELECT %(scope)s::text) AND s.name >= h.name AND s.name <= h.last
                      ORDER BY s.name LIMIT (SELECT %(depth)s::int)) AS w
  LEFT JOIN LATERAL (SELECT j.state, j.ready_at, j.leased_by, j.queue, j.priority FROM belay_jobs AS j
                      WHERE j.id = right(w.name, 19)::bigint LIMIT 1) AS j ON true
 ORDER BY w.name
