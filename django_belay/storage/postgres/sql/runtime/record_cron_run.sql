-- record_cron_run · belay_x_cron_slots primary key
INSERT INTO belay_x_cron_slots (name, slot, fired_at) VALUES (%(name)s::text, 'epoch', %(at)s::timestamptz)
ON CONFLICT (name) DO UPDATE SET fired_at = excluded.fired_at
