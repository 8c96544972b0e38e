-- take_step_unit · belay_rate primary key
-- Apply the rules of records.step_limits. Only a refusal returns rows, one for each quota. The caller holds their locks.
-- The null LIMIT and the series make the planner use the index, whatever the statistics.
WITH quotas AS MATERIALIZED (
  SELECT q.position, q.bucket, q.slice, q.allowed, s.expiries, s.counts, s.used
    FROM unnest((SELECT %(buckets)s::text[]), (SELECT %(slices)s::bigint[]), (SELECT %(allowances)s::bigint[]),
                (SELECT %(first_slices)s::bigint[]), (SELECT %(last_slices)s::bigint[]))
         WITH ORDINALITY AS q(bucket, slice, allowed, first_slice, last_slice, position),
         LATERAL (
           SELECT COALESCE(array_agg(r.window_start ORDER BY r.window_start), ARRAY[]::bigint[]) AS expiries,
                  COALESCE(array_agg(r.count ORDER BY r.window_start), ARRAY[]::int[]) AS counts,
                  COALESCE(sum(r.count), 0) AS used
             FROM (SELECT r.window_start, r.count FROM belay_rate AS r, generate_series(1, (SELECT 1))
                    WHERE r.bucket = q.bucket AND r.count > 0 AND r.window_start BETWEEN q.first_slice AND q.last_slice
                    ORDER BY r.window_start LIMIT (SELECT NULL::int)) AS r
         ) AS s
),
{tickets},
pause AS MATERIALIZED (
  SELECT r.window_start FROM belay_rate AS r, generate_series(1, (SELECT 1))
   WHERE r.bucket = (SELECT %(pause_bucket)s::text) AND r.window_start > (SELECT %(now_ms)s::bigint)
   ORDER BY r.window_start DESC LIMIT 1
),
refusal AS MATERIALIZED (
  SELECT s.ahead, s.paused_until
    FROM (SELECT (SELECT min(allowed - used) FROM quotas) AS free,
                 (SELECT count(*) FROM tickets
                   WHERE ticket < (SELECT %(ticket)s::bigint) AND ticket <> (SELECT %(replaces)s::bigint)) AS ahead,
                 COALESCE((SELECT window_start FROM pause), 0) AS paused_until) AS s
   WHERE s.paused_until > 0 OR s.ahead >= s.free
),
debit AS (
  SELECT bucket, slice AS window_start, 1::bigint AS amount FROM quotas WHERE NOT EXISTS (TABLE refusal)
),
debited AS ({debit}),
dropped AS (
  DELETE FROM belay_rate AS r
   WHERE r.ctid = ANY (ARRAY (
           SELECT tid FROM tickets
            WHERE ticket IN ((SELECT %(ticket)s::bigint), (SELECT %(replaces)s::bigint))
              AND (window_start <> (SELECT %(ticket_key)s::bigint) OR NOT EXISTS (TABLE refusal))))
),
waiting AS (
  INSERT INTO belay_rate (bucket, window_start, count)
  SELECT %(ticket_bucket)s::text, %(ticket_key)s::bigint, %(lifetime_s)s::int FROM refusal
  ON CONFLICT (bucket, window_start) DO UPDATE SET count = excluded.count
)
SELECT q.expiries, q.counts, f.ahead, f.paused_until FROM refusal AS f, quotas AS q ORDER BY q.position
