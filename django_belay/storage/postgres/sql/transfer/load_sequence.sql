-- load_sequence · belay_jobs and belay_signals primary keys
-- Advance the ID sequence past the imported jobs, and the pruned ones whose keys are kept.
-- Never move it back, because other sessions may be using it.
SELECT setval(pg_get_serial_sequence('belay_jobs', 'id'), max(j.id))
  FROM (SELECT max(id) FROM belay_jobs
        UNION ALL
        SELECT max((s.payload ->> 'id')::bigint) FROM belay_signals AS s WHERE s.scope = '$kept_key') AS j (id)
HAVING max(j.id) >= nextval(pg_get_serial_sequence('belay_jobs', 'id'))
