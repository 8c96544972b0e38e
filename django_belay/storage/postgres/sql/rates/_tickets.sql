-- The tickets that have not expired (records.step_limits). The range leaves out all but the newest dead rows.
tickets AS MATERIALIZED (
  SELECT r.ctid AS tid, r.window_start, r.window_start - r.count::bigint * 1000000 AS ticket
    FROM belay_rate AS r, generate_series(1, (SELECT 1))
   WHERE r.bucket = (SELECT %(ticket_bucket)s::text) AND r.window_start >= (SELECT %(first_ticket_key)s::bigint)
   ORDER BY r.window_start LIMIT (SELECT NULL::int)
)
