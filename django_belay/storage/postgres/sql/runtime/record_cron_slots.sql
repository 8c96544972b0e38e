-- record_cron_slots · contract §8.5 · belay_x_cron_slots primary key
-- Returns only the schedules whose slot is newer than their last, so setting the clock back cannot fire a slot twice.
-- Rows are locked in order of name, so that schedulers cannot deadlock.
INSERT INTO belay_x_cron_slots AS s (name, slot, fired_at)
SELECT g.name, g.at, 'epoch' FROM json_to_recordset(%(slots)s::json) AS g (name text, at timestamptz)
 WHERE {set_timeouts}
 ORDER BY g.name COLLATE "C"
ON CONFLICT (name) DO UPDATE SET slot = excluded.slot
 WHERE s.slot < excluded.slot
RETURNING s.name
