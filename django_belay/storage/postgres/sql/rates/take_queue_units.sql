-- take_queue_units · contract §6, rate · belay_rate primary key
-- Charge one job's estimate, and return a row if there was room. The caller holds the queue's lock.
WITH {admit},
debit AS (
  SELECT %(bucket)s::text AS bucket, %(window)s::bigint AS window_start, %(estimate)s::bigint AS amount
    FROM wanted WHERE take > 0
),
debited AS ({debit})
SELECT true FROM debit
