-- load_slots · belay_x_cron_slots primary key
INSERT INTO belay_x_cron_slots AS s (name, slot, fired_at)
SELECT g.name, g.slot, g.fired_at
  FROM json_populate_recordset(NULL::belay_x_cron_slots, %(rows)s::json) AS g
ON CONFLICT (name) DO UPDATE SET slot = excluded.slot, fired_at = excluded.fired_at WHERE s.slot < excluded.slot
