-- take_step_unit · belay_rate primary key
-- Apply the rules of records.step_limits, and return a row only for a refusal. The caller holds the limit's lock.
-- The null LIMIT and the series make the planner use the index, whatever the statistics.
WITH slices AS MATERIALIZED (
  SELECT r.window_start, r.count FROM belay_rate AS r, generate_series(1, (SELECT 1))
   WHERE r.bucket = (SELECT %(bucket)s::text) AND r.count > 0
     AND r.window_start BETWEEN (SELECT %(first_slice)s::bigint) AND (SELECT %(last_slice)s::bigint)
   ORDER BY r.window_start LIMIT (SELECT NULL::int)
),
tickets AS MATERIALIZED (
  SELECT r.window_start, r.count FROM belay_rate AS r, generate_series(1, (SELECT 1))
   WHERE r.bucket = (SELECT %(ticket_bucket)s::text) AND r.window_start < (SELECT %(ticket)s::bigint)
   ORDER BY r.window_start LIMIT (SELECT NULL::int)
),
pause AS MATERIALIZED (
  SELECT r.window_start FROM belay_rate AS r, generate_series(1, (SELECT 1))
   WHERE r.bucket = (SELECT %(pause_bucket)s::text) AND r.window_start > (SELECT %(now_ms)s::bigint)
   ORDER BY r.window_start DESC LIMIT 1
),
refusal AS MATERIALIZED (
  SELECT s.ahead, s.paused_until
    FROM (SELECT (SELECT COALESCE(sum(count), 0) FROM slices) AS used,
                 (SELECT count(*) FROM tickets AS r WHERE {ticket_expiry} > %(now_ms)s::bigint) AS ahead,
                 COALESCE((SELECT window_start FROM pause), 0) AS paused_until) AS s
   WHERE s.paused_until > 0 OR s.used + s.ahead >= %(allowed)s::bigint
),
debit AS (
  SELECT %(bucket)s::text AS bucket, %(slice)s::bigint AS window_start, 1::bigint AS amount
   WHERE NOT EXISTS (TABLE refusal)
),
debited AS ({debit}),
served AS (
  DELETE FROM belay_rate AS r
   WHERE r.bucket = (SELECT %(ticket_bucket)s::text) AND r.window_start = (SELECT %(ticket)s::bigint)
     AND NOT EXISTS (TABLE refusal)
),
waiting AS (
  INSERT INTO belay_rate (bucket, window_start, count)
  SELECT %(ticket_bucket)s::text, %(ticket)s::bigint, %(lifetime_s)s::int FROM refusal
  ON CONFLICT (bucket, window_start) DO UPDATE SET count = excluded.count
)
SELECT ARRAY(SELECT window_start FROM slices ORDER BY window_start),
       ARRAY(SELECT count FROM slices ORDER BY window_start), ahead, paused_until
  FROM refusal
