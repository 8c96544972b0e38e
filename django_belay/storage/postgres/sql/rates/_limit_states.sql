-- Read the state of each of "limits" (Refusal in records.step_limits). A name that a limit doesn't use is null.
-- The null LIMITs and the series make the planner use the indexes, whatever the statistics.
limits AS MATERIALIZED (
  SELECT * FROM json_to_recordset((SELECT %(limits)s::json))
             AS l (position int, name text, key_hash text, pause_bucket text, ticket_bucket text, amount_bucket text,
                   amount int, hold_scope text, hold jsonb, uncounted text[], max_running bigint, period text,
                   cap bigint, is_usd boolean, line text, waiter_scope text)
   LIMIT (SELECT NULL::int)
),
windows AS MATERIALIZED (
  SELECT q.*, s.slices, s.used
    FROM json_to_recordset((SELECT %(windows)s::json))
           AS q (position int, signature text, is_tokens boolean, allowed bigint, needed bigint, amount bigint,
                 bucket text, slice bigint, first_slice bigint, last_slice bigint),
         LATERAL (
           SELECT json_agg(json_build_array(r.window_start, r.count) ORDER BY r.window_start) AS slices,
                  COALESCE(sum(r.count), 0) AS used
             FROM (SELECT r.window_start, r.count FROM belay_rate AS r, generate_series(1, (SELECT 1))
                    WHERE r.bucket = q.bucket AND r.count > 0 AND r.window_start BETWEEN q.first_slice AND q.last_slice
                    ORDER BY r.window_start LIMIT (SELECT NULL::int)) AS r
         ) AS s
   LIMIT (SELECT NULL::int)
),
tickets AS MATERIALIZED (
  SELECT l.position, t.*,
         (SELECT a.count FROM belay_rate AS a
           WHERE l.amount_bucket IS NOT NULL AND a.bucket = l.amount_bucket AND a.window_start = t.window_start) AS amount
    FROM limits AS l,
         LATERAL (SELECT r.ctid AS tid, r.window_start, r.window_start - r.count::bigint * 1000000 AS ticket
                    FROM belay_rate AS r, generate_series(1, (SELECT 1))
                   WHERE r.bucket = l.ticket_bucket AND r.window_start >= (SELECT %(first_ticket_key)s::bigint)
                   ORDER BY r.window_start LIMIT (SELECT NULL::int)) AS t
),
holds AS MATERIALIZED (
  SELECT l.position, h.tid, (h.payload ->> 'amount')::bigint AS amount,
         (SELECT j.state = 'running' AND j.leased_by = h.payload ->> 'run' FROM belay_jobs AS j
           WHERE j.id = (h.payload ->> 'job')::bigint) IS TRUE AS is_leased
    FROM limits AS l,
         LATERAL (SELECT s.ctid AS tid, s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
                   WHERE l.hold_scope IS NOT NULL AND s.scope = l.hold_scope AND s.name <> ALL (l.uncounted)
                   ORDER BY s.name LIMIT (SELECT NULL::int)) AS h
),
states AS MATERIALIZED (
  SELECT l.position, l.name,
         (SELECT json_object_agg(q.signature, q.slices) FROM windows AS q
           WHERE q.position = l.position AND q.used > 0) AS slices,
         t.ahead, t.amount + COALESCE(f.amount, 0) AS ahead_amount, COALESCE(p.window_start, 0) AS paused_until,
         h.running, h.amount AS running_amount, COALESCE(u.spent, 0) AS spent, o.own_cap
    FROM limits AS l
    LEFT JOIN LATERAL (SELECT CASE WHEN l.is_usd THEN u.usd_micros ELSE u.tokens END AS spent,
                              CASE WHEN l.is_usd THEN u.max_usd_micros ELSE u.max_tokens END AS highest
                         FROM belay_x_usage AS u
                        WHERE l.cap IS NOT NULL AND u.name = l.name AND u.period = l.period AND u.key_hash = l.key_hash
                        LIMIT 1) AS u ON true
    LEFT JOIN LATERAL (SELECT CASE WHEN l.is_usd THEN u.usd_micros ELSE u.tokens END AS own_cap FROM belay_x_usage AS u
                        WHERE l.cap IS NOT NULL AND u.name = l.name AND u.period = '' AND u.key_hash = l.key_hash
                        LIMIT 1) AS o ON true
   CROSS JOIN LATERAL (SELECT count(*) AS ahead, COALESCE(sum(t.amount), 0) AS amount FROM tickets AS t
                        WHERE t.position = l.position AND t.ticket < (SELECT %(ticket)s::bigint)
                          AND t.ticket <> (SELECT %(replaces)s::bigint)) AS t
   CROSS JOIN LATERAL (SELECT count(*) AS running, COALESCE(sum(COALESCE(h.amount, u.highest, o.own_cap, l.cap)), 0) AS amount
                         FROM holds AS h WHERE h.position = l.position AND h.is_leased) AS h
    LEFT JOIN LATERAL (SELECT r.window_start FROM belay_rate AS r, generate_series(1, (SELECT 1))
                        WHERE r.bucket = l.pause_bucket AND r.window_start > (SELECT %(now_ms)s::bigint)
                        ORDER BY r.window_start DESC LIMIT 1) AS p ON true
   CROSS JOIN LATERAL (
           SELECT max((w.payload ->> 'amount')::bigint) AS amount
             FROM (SELECT s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
                    WHERE l.line IS NOT NULL AND s.scope = (SELECT %(line_scope)s::text)
                      AND s.name BETWEEN l.line AND l.line
                    ORDER BY s.name DESC LIMIT 1) AS line,
                  jsonb_array_elements_text(line.payload -> 'front') AS f (name),
                  LATERAL (SELECT s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
                            WHERE s.scope = l.waiter_scope AND s.name BETWEEN f.name AND f.name
                            ORDER BY s.name DESC LIMIT 1) AS w) AS f
)
