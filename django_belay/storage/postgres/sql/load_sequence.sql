-- load_sequence · belay_jobs primary key
-- Advance the ID sequence past the imported jobs.
SELECT setval(pg_get_serial_sequence('belay_jobs', 'id'), max(j.id)) FROM belay_jobs AS j HAVING max(j.id) IS NOT NULL
