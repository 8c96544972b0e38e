-- load_sequence · belay_jobs primary key
-- Advance the ID sequence past the imported jobs. Never move it back, because other sessions may be using it.
SELECT setval(pg_get_serial_sequence('belay_jobs', 'id'), max(j.id)) FROM belay_jobs AS j
HAVING max(j.id) >= nextval(pg_get_serial_sequence('belay_jobs', 'id'))
