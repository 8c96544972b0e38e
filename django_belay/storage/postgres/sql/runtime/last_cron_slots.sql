-- last_cron_slots · contract §8.5 · belay_x_cron_slots primary key, belay_jobs_cron_slot_idx
-- Combine the recorded slots with those fired by other SDKs.
SELECT g.name, s.slot
  FROM unnest((SELECT %(names)s::text[])) AS g (name),
       LATERAL (SELECT GREATEST(
                  (SELECT NULLIF(s.slot, 'epoch') FROM belay_x_cron_slots AS s WHERE s.name = g.name),
                  (SELECT j.cron_slot FROM belay_jobs AS j
                    WHERE j.cron_name = g.name AND j.cron_slot > 'epoch'
                    ORDER BY j.cron_slot DESC LIMIT 1))
                 LIMIT 1) AS s (slot)  -- The limit keeps the condition below from repeating the lookups.
 WHERE s.slot > 'epoch'
