-- read_front · the primary keys of belay_signals and belay_jobs
-- Return the waiters at the front of a line, and their jobs.
WITH {step_line}
SELECT f.name, w.payload, j.state, j.ready_at, j.leased_by, j.queue, j.priority
  FROM line, jsonb_array_elements_text(line.payload -> 'front') AS f (name),
       LATERAL (SELECT s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
                 WHERE s.scope = (SELECT %(scope)s::text) AND s.name BETWEEN f.name AND f.name
                 ORDER BY s.name DESC LIMIT 1) AS w,
       LATERAL (SELECT j.state, j.ready_at, j.leased_by, j.queue, j.priority FROM belay_jobs AS j
                 WHERE j.id = right(f.name, 19)::bigint LIMIT 1) AS j
