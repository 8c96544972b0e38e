-- debit_rate · contract §6, rate · belay_rate primary key
WITH debit AS (SELECT %(amount)s::bigint AS amount)
{debit}
