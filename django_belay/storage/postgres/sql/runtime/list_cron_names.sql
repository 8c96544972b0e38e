-- list_cron_names · contract §3 · sequential scan that stops at the limit
SELECT c.name FROM belay_crons AS c LIMIT %(limit)s::int
