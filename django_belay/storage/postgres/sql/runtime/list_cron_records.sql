-- list_cron_records · sequential scan of one row for each schedule
SELECT s.name, NULLIF(s.slot, 'epoch'), NULLIF(s.fired_at, 'epoch') FROM belay_x_cron_slots AS s
