-- record_cron_slot · contract §8.5 · belay_x_cron_slots primary key
-- Returns no row unless the slot is newer than the last, so setting the clock back cannot fire a slot twice.
INSERT INTO belay_x_cron_slots AS s (name, slot, fired_at)
SELECT %(name)s::text, %(slot)s::timestamptz, 'epoch' WHERE {set_timeouts}
ON CONFLICT (name) DO UPDATE SET slot = excluded.slot
 WHERE s.slot < excluded.slot
RETURNING s.name
