-- debit_counters · contract §6, rate · belay_rate primary key
WITH debit AS (
  SELECT * FROM unnest(%(buckets)s::text[], %(windows)s::bigint[], %(amounts)s::bigint[])
                  AS d (bucket, window_start, amount)
)
{debit}
