-- list_cron_records · belay_x_cron_slots primary key
SELECT s.name, NULLIF(s.slot, 'epoch'), NULLIF(s.fired_at, 'epoch')
  FROM unnest((SELECT %(names)s::text[])) AS g (name),
       LATERAL (SELECT * FROM belay_x_cron_slots AS s WHERE s.name = g.name LIMIT 1) AS s
