-- list_links · belay_jobs primary key, belay_x_jobs_key_idx
SELECT link.id FROM ({links}) AS link ORDER BY link.id
