-- record_cron_runs · belay_x_cron_slots primary key
INSERT INTO belay_x_cron_slots (name, slot, fired_at)
SELECT g.name, 'epoch', g.at FROM json_to_recordset(%(runs)s::json) AS g (name text, at timestamptz)
ON CONFLICT (name) DO UPDATE SET fired_at = excluded.fired_at
