-- Charge the jobs in "picked" to the rate limit, if there is one (§6).
debit AS (
  SELECT %(bucket)s::text AS bucket, %(window)s::bigint AS window_start, count(*) * %(estimate)s::bigint AS amount
    FROM picked
  HAVING count(*) > 0 AND (SELECT %(bucket)s::text) IS NOT NULL
),
debited AS ({debit})
