-- take_step_unit · the primary keys of belay_rate, belay_signals, belay_jobs and belay_x_usage
-- Apply the rules of records.step_limits, and return the state of the first limit that refuses, if any.
-- The caller holds the locks of all quotas.
WITH {limit_states},
refusal AS MATERIALIZED (
  SELECT s.*, l.ticket_bucket, l.amount_bucket, l.amount
    FROM states AS s JOIN limits AS l USING (position)
   WHERE s.paused_until > 0
      OR s.running + s.ahead >= l.max_running
      OR s.spent + s.running_amount + s.ahead_amount >= COALESCE(s.own_cap, l.cap)
      OR (SELECT bool_or(q.used + CASE WHEN q.is_tokens THEN s.ahead_amount ELSE s.ahead END + q.needed > q.allowed)
            FROM windows AS q WHERE q.position = s.position)
   ORDER BY s.position LIMIT 1
),
debit AS (
  SELECT bucket, slice AS window_start, amount FROM windows WHERE amount > 0 AND NOT EXISTS (TABLE refusal)
),
debited AS ({debit}),
held AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT l.hold_scope, %(hold)s::text, l.hold, %(now)s::timestamptz FROM limits AS l
   WHERE l.hold_scope IS NOT NULL AND NOT EXISTS (TABLE refusal)
  ON CONFLICT (scope, name) DO NOTHING
),
abandoned AS (
  DELETE FROM belay_signals AS s WHERE s.ctid = ANY (ARRAY (SELECT tid FROM holds WHERE NOT is_leased))
),
dropped AS (
  DELETE FROM belay_rate AS r
   WHERE r.ctid = ANY (ARRAY (
           SELECT t.tid FROM tickets AS t
            WHERE t.ticket IN ((SELECT %(ticket)s::bigint), (SELECT %(replaces)s::bigint))
              AND (t.window_start <> (SELECT %(ticket_key)s::bigint)
                   OR t.position IS DISTINCT FROM (SELECT position FROM refusal))))
),
waiting AS (
  INSERT INTO belay_rate (bucket, window_start, count)
  SELECT ticket_bucket, %(ticket_key)s::bigint, %(lifetime_s)s::int FROM refusal
   UNION ALL
  SELECT amount_bucket, %(ticket_key)s::bigint, amount FROM refusal WHERE amount_bucket IS NOT NULL
  ON CONFLICT (bucket, window_start) DO UPDATE SET count = excluded.count
)
SELECT name, slices, ahead, ahead_amount, paused_until, running, running_amount, spent, own_cap FROM refusal
