-- find_slot_jobs · contract §8.5 · belay_jobs primary key
SELECT j.cron_name, j.cron_slot, j.id FROM belay_jobs AS j WHERE j.id = ANY ((SELECT %(ids)s::bigint[])::bigint[])
