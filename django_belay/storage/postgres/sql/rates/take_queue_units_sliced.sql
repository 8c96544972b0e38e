-- take_queue_units_sliced · belay_rate primary key
-- Like take_queue_units, under a strict rate limit.
WITH {share},
charged AS MATERIALIZED (SELECT k.key FROM (SELECT %(key)s::text AS key) AS k WHERE {rate_room} > 0),
{debit_sliced}
SELECT true FROM charged
