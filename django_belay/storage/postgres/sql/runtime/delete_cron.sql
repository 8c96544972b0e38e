-- delete_cron · contract §3 · primary keys
-- Keep the last fired slot, so that a schedule recreated under the same name does not fire it again.
WITH own AS (DELETE FROM belay_x_crons AS x WHERE x.name = %(name)s::text)
DELETE FROM belay_crons AS c WHERE c.name = %(name)s::text RETURNING c.name
