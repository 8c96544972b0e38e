-- take_queue_units · contract §6, rate · belay_rate primary key
-- Charge one job's estimate, and return a row if there was room. The caller holds the queue's lock.
WITH {share},
charged AS MATERIALIZED (SELECT k.key FROM (SELECT %(key)s::text AS key) AS k WHERE {rate_room} > 0),
{debit_charged}
SELECT true FROM charged
